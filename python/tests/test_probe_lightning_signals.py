"""Overlapping signals in the probe's deferral of Lightning's handlers. `test_probe_trainers.py` has the real trainer."""

import subprocess
import sys

import probed

SCRIPT = """
import signal
from functools import partial
from types import SimpleNamespace
from _firefly_probe import lightning_signals as signals

calls = []
connector = SimpleNamespace(
    received_sigterm=False,
    _sigterm_notifier_fn=lambda *_: calls.append("terminate"),
    _slurm_sigusr_handler_fn=lambda *_: calls.append("requeue"),
)
connector.trainer = SimpleNamespace(
    global_step=1, world_size=2, strategy=SimpleNamespace(launcher=None), _signal_connector=connector
)
for number, name in (signal.SIGTERM, signals._TERMINATE), (signal.SIGUSR1, signals._REQUEUE):
    signal.signal(number, partial(signals._defer, connector, name))

def meet(*_):
    calls.append("meeting")
    if len(calls) == 1:
        # The second signal is the probe's repetition after the longest delay.
        signal.raise_signal(signal.SIGUSR1)
        signal.raise_signal(signal.SIGUSR1)
    return True

signals.probe, signals._meet, signals._MAX_DELAY_SECONDS = SimpleNamespace(trainer=True), meet, 0
signals.start_new_thread = lambda *_: None
signal.raise_signal(signal.SIGTERM)
signals._try_handlers(connector.trainer)
assert calls == ["meeting", "terminate"], calls
signal.raise_signal(signal.SIGUSR1)
assert calls[2:] == ["meeting", "requeue"], calls
"""


def test_a_requeue_waits_for_the_meeting_of_an_earlier_signal():
    subprocess.run([sys.executable, "-Bc", SCRIPT], cwd=probed.PROBE, check=True, timeout=120)
