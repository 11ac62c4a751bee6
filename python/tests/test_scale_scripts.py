"""Generated training scripts: each equals plain torch in one process, or is refused for a good reason."""

import pytest
from scale_scripts import outcomes

FAST = range(9)


@pytest.mark.parametrize("numbers", [FAST, pytest.param(range(FAST.stop, 200), marks=pytest.mark.slow)], ids=str)
def test_generated_scripts_are_equal_or_refused(numbers):
    found = list(outcomes(numbers))
    assert [each for each in found if each[1] not in ("equal", "refused")] == []
    assert sum(verdict == "equal" for _, verdict, _ in found) > len(found) / 2
