"""The tutorials work as printed: their `sh` blocks run in one shell, and print what the `text` blocks after them show."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(r"^```(sh|text)\n(.*?)^```", re.MULTILINE | re.DOTALL)
SEPARATOR = "==== next block"
TIMEOUT_SECONDS = 600


def follow(page, home, timeout=TIMEOUT_SECONDS):
    """Runs the page in a network namespace of its own, so that a cluster may use its default ports."""
    steps = []
    for language, text in BLOCK.findall(page):
        if language == "sh":
            steps.append((text, []))
        else:
            steps[-1][1].extend(text.splitlines())
    script = home / "tutorial.sh"
    script.write_text(
        "ip link set lo up\ntrap 'ff down >/dev/null 2>&1 || true' EXIT\n"
        + "".join(f"echo '{SEPARATOR}'\n{commands}" for commands, _ in steps)
    )
    ff_directory = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "debug"
    path = os.pathsep.join([str(ff_directory), str(Path(sys.executable).parent), os.environ["PATH"]])
    # A file, not a pipe: the servers that the script starts would keep a pipe open.
    with open(home / "output", "w+") as output:
        code = subprocess.call(
            ["timeout", str(timeout), "unshare", "--net", "bash", "-e", "-o", "pipefail", script],
            env={**os.environ, "HOME": str(home), "PATH": path, "FIREFLY_STATE": str(home / "none")},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
        output.seek(0)
        printed = output.read()
    outputs = printed.split(SEPARATOR)[1:]
    assert code == 0, f"block {len(outputs)} failed:\n{printed}"
    for (commands, expected), text in zip(steps, outputs, strict=True):
        assert all(line in text for line in expected), f"{commands}printed:{text}instead of: {expected}"
    return outputs


@pytest.fixture(autouse=True)
def needs_root_and_fuse():
    if not (os.geteuid() == 0 and os.path.exists("/dev/fuse")) and os.environ.get("FIREFLY_REQUIRE_ALL") != "1":
        pytest.skip("the tutorials need root and FUSE")


@pytest.mark.parametrize(
    "name", [pytest.param("tutorial-operator.md", marks=pytest.mark.slow), "tutorial-researcher.md"]
)
def test_tutorial(name, tmp_path):
    follow((ROOT / "docs" / name).read_text(encoding="utf-8"), tmp_path)


def cache_model(name, monkeypatch):
    """A tutorial's network namespace cannot reach the hub, so it must find the files in the cache."""
    from huggingface_hub import constants, snapshot_download

    snapshot_download(name, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    monkeypatch.setenv("HF_HUB_CACHE", constants.HF_HUB_CACHE)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


@pytest.mark.slow
def test_finetune_tutorial(tmp_path, monkeypatch):
    cache_model("distilbert/distilgpt2", monkeypatch)
    follow((ROOT / "docs/tutorial-finetune.md").read_text(encoding="utf-8"), tmp_path, 3 * TIMEOUT_SECONDS)


@pytest.mark.slow
def test_rl_tutorial(tmp_path, monkeypatch):
    cache_model("HuggingFaceTB/SmolLM2-135M-Instruct", monkeypatch)
    log = follow((ROOT / "docs/tutorial-rl.md").read_text(encoding="utf-8"), tmp_path, 2 * TIMEOUT_SECONDS)[-1]
    # The trainer did each step once, and both servers sampled with its weights of that step.
    assert re.findall(r"step (\d): reward \S+ mismatch (\S+)", log)[-8:] == [(str(n), "0.00") for n in range(1, 9)]
    assert log.count("step 1: reward") == 1 and log.count("serving rollouts") == 2
    assert next(tmp_path.rglob("firefly-rl/model/model.safetensors")).stat().st_size > 1e8 and "leaked" not in log


@pytest.mark.slow
def test_deepseek_tutorial(tmp_path):
    follow((ROOT / "docs/tutorial-deepseek.md").read_text(encoding="utf-8"), tmp_path, 2 * TIMEOUT_SECONDS)


@pytest.mark.slow
def test_faults_tutorial(tmp_path):
    follow((ROOT / "docs/tutorial-faults.md").read_text(encoding="utf-8"), tmp_path, 2 * TIMEOUT_SECONDS)


@pytest.mark.parametrize(
    ("page", "message"),
    [("```sh\ntrue\n```\n```sh\nfalse\ntrue\n```\n", "block 2 failed"), ("```sh\necho a\n```\n```text\nb\n```\n", "instead of")],
)
def test_a_failing_command_or_other_output_is_noticed(page, message, tmp_path):
    with pytest.raises(AssertionError, match=message):
        follow(page, tmp_path)
