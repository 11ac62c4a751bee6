"""The cases in cases/*.sh, the normalisation of their output, and the documented differences."""

import re

from clusters import HERE, LAST_UNUSED_JOB_ID, PARTITIONS, ROOT, Result

PRELUDE = (HERE / "prelude.sh").read_text()
DIFFERENCES_PAGE = ROOT / "docs" / "slurm.md"
# A case exits with this code if the machine lacks something that it needs.
SKIP_EXIT_CODE = 77


def read_cases(pattern: str) -> dict[str, str]:
    """Scripts by name. A line `#### NAME` starts a case."""
    cases = {}
    for file in sorted(HERE.glob(pattern)):
        _, *parts = re.split(r"^#### (\S+)\n", file.read_text(), flags=re.MULTILINE)
        for name, script in zip(parts[::2], parts[1::2], strict=True):
            if name in cases:
                raise ValueError(f"cannot read {file}: the case {name} exists twice; rename one")
            cases[name] = script.strip() + "\n"
    return cases


def documented_differences() -> set[str]:
    """The case names in the fourth column of the page's tables."""
    cells = re.findall(r"^(?:\|[^|\n]*){3}\|([^|\n]+)\|$", DIFFERENCES_PAGE.read_text(), re.MULTILINE)
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}


def normalise(result: Result) -> str:
    """Standard output without job IDs, times, directories, the notation of host lists, and trailing blanks."""
    text = result.stdout.replace(result.directory, "<directory>")
    text = text.replace(PARTITIONS["slurm"], PARTITIONS["firefly"]).replace("node[1-2]", "node1,node2")
    text = re.sub(r"20\d\d-\d\d-\d\dT\d\d:\d\d:\d\d", "<time>", text)
    jobs: dict[str, str] = {}

    def rename_job(number: re.Match[str]) -> str:
        if int(number[0]) <= LAST_UNUSED_JOB_ID:
            return number[0]
        # The replacement has the ID's width, so that columns stay aligned.
        return jobs.setdefault(number[0], f"<J{len(jobs) + 1}>")

    text = re.sub(r"(?<!\d)1\d{3}(?![\dMm])", rename_job, text)
    if result.exit_code < 0:
        text += "timeout of the case\n"
    return "".join(line.rstrip() + "\n" for line in text.splitlines())
