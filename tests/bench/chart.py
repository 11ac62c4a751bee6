"""The manual's chart of fs3 beside its peers, from the JSON file of everyday.py.

chart.py .cache/bench/everyday.json >docs/benchmarks.svg
"""

import json
import math
import sys
from collections.abc import Iterator
from html import escape
from pathlib import Path

LEFT, RIGHT, TOP, ROW_HEIGHT = 190, 730, 56, 22
# The shapes differ too, for readers who cannot tell the colours apart. The last is drawn on top.
MARKERS = {
    "SeaweedFS": 'fill="#009e73" d="M0-6l6 11h-12z"',
    "MooseFS": 'fill="#e69f00" d="M-5-5h10v10h-10z"',
    "fs3": 'fill="#0072b2" d="M-6 0a6 6 0 1 0 12 0a6 6 0 1 0-12 0"',
}


def label(x: float, y: float, words: str, anchor: str) -> str:
    return f'<text x="{x:.0f}" y="{y + 4:.0f}" text-anchor="{anchor}">{escape(words)}</text>'


def marker(x: float, y: float, name: str) -> str:
    return f'<path transform="translate({x:.0f} {y:.0f})" {MARKERS[name]}/>'


def chart(rows: dict[str, dict[str, float]]) -> Iterator[str]:
    powers = [math.log2(ratio) for ratios in rows.values() for ratio in ratios.values()]
    low, high, bottom = math.floor(min(*powers, 0)), math.ceil(max(*powers, 1)), TOP + ROW_HEIGHT * len(rows)

    def position(power: float) -> float:
        return LEFT + (RIGHT - LEFT) * (power - low) / (high - low)

    size = f'width="{RIGHT + 30}" height="{bottom + 44}"'
    yield f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    yield f'<rect {size} fill="white"/>'
    for nth, name in enumerate(reversed(MARKERS)):
        yield marker(LEFT + 120 * nth, 20, name) + label(LEFT + 120 * nth + 12, 20, name, "start")
    for power in range(low, high + 1):
        yield f'<path d="M{position(power):.0f} {TOP - 12}V{bottom - 10}" stroke="{"#ddd" if power else "#333"}"/>'
        yield label(position(power), bottom + 2, f"{2**power:g}", "middle")
    yield label((LEFT + RIGHT) / 2, bottom + 26, "Time as a multiple of the local disk's (less is better)", "middle")
    for y, (work, ratios) in zip(range(TOP, bottom, ROW_HEIGHT), rows.items(), strict=True):
        yield f'<path d="M{LEFT} {y}H{RIGHT}" stroke="#eee"/>' + label(LEFT - 12, y, work, "end")
        yield from (marker(position(math.log2(ratio)), y, name) for name, ratio in ratios.items())
    yield "</svg>"


if __name__ == "__main__":
    figures = json.loads(Path(sys.argv[1]).read_text())["figures"]
    medians = {
        work: {name: places[name]["ratio"]["median"] for name in MARKERS if name in places}
        for work, places in figures.items()
        if "fs3" in places
    }
    print(*chart(medians), sep="\n")
