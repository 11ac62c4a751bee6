import os
import sys

import pytest

# Ranks of one machine share its cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")
# torch comes without byte code, and where none may be written each rank compiles what it imports anew: for seconds.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
sys.path.insert(0, os.path.dirname(__file__))

# test_trainers.py runs these in the environment that has the trainers.
collect_ignore = ["trainers"]
# Without a GPU, test_gpu.py runs these on the CUDA stand-in.
if "FIREFLY_CUDA_STANDIN" not in os.environ and not os.path.exists("/dev/nvidiactl"):
    collect_ignore.append("gpu")


@pytest.fixture(autouse=True)
def _restored_seed():
    """Forked ranks would take the `torch.manual_seed` of an earlier test for their script's."""
    torch = sys.modules.get("torch")
    seed = torch and torch.initial_seed()
    yield
    if torch:
        torch.default_generator.manual_seed(seed)


def pytest_terminal_summary(terminalreporter):
    """What was not tested for want of hardware is said, also where skips are not listed."""
    skips = terminalreporter.stats.get("skipped", [])
    reasons = {report.longrepr[2] for report in skips if isinstance(report.longrepr, tuple)}
    for reason in sorted(reason for reason in reasons if "NOT TESTED" in reason):
        terminalreporter.write_line(reason.removeprefix("Skipped: "), red=True, bold=True)
