"""A job for the browser tests: it reports a loss, and draws a progress bar until FILE exists.

    python3 trainer.py LOSS FILE

It imports the trace writer directly, so that the tests need neither torch nor the built package.
"""

import importlib
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "python" / "firefly"))
trace = importlib.import_module("_trace")


def main() -> None:
    first_loss, finish = float(sys.argv[1]), Path(sys.argv[2])
    steps, loss, markup = trace.Track("steps"), trace.Track("value: loss"), trace.Track("value: <b>metric</b>")
    for step in range(1, 101):
        with steps.during(f"step {step}"):
            time.sleep(0.005)
        loss.sample(first_loss / step, trace.now())
        markup.sample(float("nan") if step == 50 else 7, trace.now())
    print("accuracy 10%\naccuracy 20%", flush=True)
    percent = 0
    while not finish.exists():
        percent = min(percent + 1, 99)
        print(f"\repoch 1: {percent:3}%|#####     | {percent}/100", end="", file=sys.stderr, flush=True)
        time.sleep(0.4)
    print("\repoch 1: 100%|##########| 100/100", file=sys.stderr)
    print("\repoch 2: 100%|##########| 100/100", file=sys.stderr)


if __name__ == "__main__":
    main()
