"""Firefly knows every option in Slurm's manual, and generated combinations of them never differ silently."""

import collections
import dataclasses
import gzip
import json
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from clusters import ROOT, Cluster, Pool
from submissions import PRELUDE, Outcome, Submission, generate

MANUAL = ROOT / ".cache" / "slurm" / "usr" / "share" / "man" / "man1"
RESULTS = ROOT / "target" / "slurm-test" / "generated"
PER_SCRIPT = 20
SCRIPT_TIMEOUT = 900
SILENT = "silently different"
NEEDLESS_REFUSAL = "refused only by Firefly"


@pytest.mark.parametrize("command", ["sbatch", "srun", "salloc"])
def test_every_option_of_the_manual_is_known(command: str, ff: Path) -> None:
    text = re.sub(r"\\f[BIRP]|\\", "", gzip.decompress((MANUAL / f"{command}.1.gz").read_bytes()).decode())
    names = set(re.findall(r"^\.TP\n(?:-\w, )?(--[a-z0-9-]+)", text, re.MULTILINE)) - {"--usage"}
    assert len(names) > 80

    def is_unknown(name: str) -> bool:
        # With --help, nothing is submitted.
        result = subprocess.run([ff, command, name, "--help"], capture_output=True, text=True, check=False)
        return "unexpected argument" in result.stderr

    assert is_unknown("--no-such-option")
    assert [name for name in sorted(names) if is_unknown(name)] == []


def run_submissions(cluster: Cluster, submissions: list[Submission], file: Path, reuse: bool) -> list[Outcome]:
    script = PRELUDE + "".join(f"{each.command()}\nsettle; echo '####'; echo '####' >&2\n" for each in submissions)
    if reuse and file.exists() and (saved := json.loads(file.read_text()))["script"] == script:
        return [Outcome(**outcome) for outcome in saved["outcomes"]]
    result = cluster.run(script, SCRIPT_TIMEOUT)
    assert "Unable to contact" not in result.stderr, f"Slurm has crashed:\n{script}\n{result.stderr}"
    streams = (text.split("####\n")[:-1] for text in (result.stdout, result.stderr))
    outcomes = [Outcome(stdout, stderr) for _, stdout, stderr in zip(submissions, *streams, strict=True)]
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps({"script": script, "outcomes": [dataclasses.asdict(each) for each in outcomes]}))
    return outcomes


def verdict(submission: Submission, slurm: Outcome, firefly: Outcome) -> str:
    if not firefly.tasks():
        if not firefly.stderr:
            return SILENT
        if not slurm.tasks():
            return "refused by both"
        return NEEDLESS_REFUSAL if slurm.honours(submission) else "refused where Slurm disregards an option"
    if slurm.stdout == firefly.stdout:
        return "identical"
    if not firefly.honours(submission):
        return SILENT
    if re.search("Slurm 22.05 would|unlike in Slurm", firefly.stderr):
        return "as requested, with a warning that Slurm differs"
    return SILENT


def test_generated_submissions(
    pytestconfig: pytest.Config, ff: Path, record_property: Callable[[str, object], None]
) -> None:
    option = pytestconfig.getoption
    submissions = generate(option("--seed"), option("--submissions"))

    def start(pool: Pool, kind: str, reuse: bool) -> Iterator[Outcome]:
        parts = {at: submissions[at : at + PER_SCRIPT] for at in range(0, len(submissions), PER_SCRIPT)}
        runs = [pool.submit(run_submissions, part, RESULTS / f"{kind}-{at}.json", reuse) for at, part in parts.items()]
        return (outcome for run in runs for outcome in run.result())

    with closing(Pool(None, option("--clusters"))) as slurm, closing(Pool(ff, option("--clusters"))) as firefly:
        outcomes = start(slurm, "slurm", option("--reuse-slurm")), start(firefly, "firefly", False)
        results = [
            (verdict(submission, expected, actual), submission, expected, actual)
            for submission, expected, actual in zip(submissions, outcomes[0], outcomes[1], strict=True)
        ]

    record_property("verdicts", dict(collections.Counter(name for name, *_ in results).most_common()))
    failures = [
        f"{name}: {submission.command()}\nSlurm:\n{expected.stdout}Firefly:\n{actual.stdout}{actual.stderr}"
        for name, submission, expected, actual in results
        if name in (SILENT, NEEDLESS_REFUSAL)
    ]
    assert not failures, "\n".join(failures)
