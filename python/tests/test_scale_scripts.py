"""Generated training scripts: each equals plain torch in one process, or is refused for a good reason."""

import pytest
from scale_scripts import outcomes

# Script 306 computes its first step twice, and must update BatchNorm's statistics only once.
# In 487, a constant factor looks like a share of the samples for one step.
# In 224, the ranks draw the same noise for different numbers of samples.
# In 245, a square batch is transposed. In 249, a resumed run begins with a batch as small as a constant divisor.
# In 389, only two of three ranks share noise. In 412, a model indexes with a mask under tp.
# In 282, a `partial` holds an address. 340 resumes at a short batch, and its factor then grows as the batch does.
FAST = [*range(6), 224, 245, 249, 282, 306, 340, 389, 401, 412, 487]


@pytest.mark.parametrize("numbers", [FAST, pytest.param(range(500), marks=pytest.mark.slow)], ids=["few", "all"])
def test_generated_scripts_are_equal_or_refused(numbers):
    found = list(outcomes(numbers))
    assert [each for each in found if each[1] not in ("equal", "refused")] == []
    assert sum(verdict == "equal" for _, verdict, _ in found) > len(found) / 2
