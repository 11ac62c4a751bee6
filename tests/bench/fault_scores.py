"""The comparison of a job's incidents and goodput with the faults that were injected into it."""

import statistics
from dataclasses import dataclass, field
from itertools import pairwise

from fault_plans import HANGS, STRAGGLERS

MAX_HANG_DELAY_SECONDS = 60
MAX_STRAGGLER_DELAY_STEPS = 100
MAX_GOODPUT_ERROR_POINTS = 2
MAX_LOST_STEPS = 1
# A report may arrive this long after its fault has ended.
REPORT_LATENCY_SECONDS = 10
PARTS = ("productive", "startup", "repeated", "checkpoint", "data", "hang", "straggler", "unknown")


@dataclass
class Trial:
    measure: str
    kind: str
    value: float | None
    misses: list[str] = field(default_factory=list)


def events(record: dict, kind: str, **details: object) -> list[dict]:
    return [event for event in record["events"] if {"kind": kind, **details}.items() <= event.items()]


def first_incident(incidents: list[dict], kind: str, start: float, end: float) -> dict | None:
    """Removes the incident from the list, so that those that remain are false reports."""
    for incident in incidents:
        if incident["kind"] == kind and start <= incident["detected_unix_ms"] / 1000 <= end + REPORT_LATENCY_SECONDS:
            incidents.remove(incident)
            return incident
    return None


def wrong(incident: dict, **expected: object) -> list[str]:
    return [f"{key} {incident[key]} instead of {value}" for key, value in expected.items() if incident[key] != value]


def hang(record: dict, index: int, released: float, incidents: list[dict]) -> Trial:
    fault, (event,) = record["plan"]["faults"][index], events(record, "fault", fault=index)
    incident = first_incident(incidents, "hang", event["time"], released)
    if incident is None:
        return Trial("hang", fault["kind"], None, ["not reported"])
    delay = incident["detected_unix_ms"] / 1000 - event["time"]
    misses = wrong(incident, rank=fault["rank"])
    if f"{event['line']} in " not in (incident["location"] or ""):
        misses.append(f"line {incident['location']} instead of {event['line']}")
    if delay > MAX_HANG_DELAY_SECONDS:
        misses.append(f"reported after {delay:.0f} s")
    return Trial("hang", fault["kind"], delay, misses)


def straggler(record: dict, index: int, incidents: list[dict]) -> Trial:
    fault, times = record["plan"]["faults"][index], [event["time"] for event in events(record, "delay", fault=index)]
    incident = first_incident(incidents, "straggler", times[0], times[-1])
    if incident is None:
        return Trial("straggler", fault["kind"], None, ["not reported"])
    steps = sum(time <= incident["detected_unix_ms"] / 1000 for time in times)
    misses = wrong(incident, rank=fault["rank"], cause=fault["kind"])
    if steps > MAX_STRAGGLER_DELAY_STEPS:
        misses.append(f"reported after {steps} steps")
    return Trial("straggler", fault["kind"], steps, misses)


def lost_steps(record: dict) -> Trial:
    ended = record["status"]["attempts"][0]["ended_unix_ms"] / 1000
    steps = events(record, "step")
    last = max(event["step"] for event in steps if event["time"] <= ended)
    lost = last - (next(event["step"] for event in steps if event["time"] > ended) - 1)
    misses = [] if 0 <= lost <= MAX_LOST_STEPS else [f"lost {lost} of {last} steps"]
    return Trial("preemption", f"{record['plan']['trainer']}, {record['plan']['launcher']}", lost, misses)


def true_seconds(record: dict) -> dict[str, float]:
    """The parts of the job's wall time, by rank 0's steps and the injected delays."""
    parts = dict.fromkeys(PARTS, 0.0)
    faults = record["plan"]["faults"]
    marks = [event for event in record["events"] if event["rank"] == 0 and event["kind"] in ("first", "step")]
    steps = [(start["time"], end) for start, end in pairwise(marks) if end["kind"] == "step"]
    usual = statistics.median(end["time"] - start for start, end in steps)
    last_runs = {end["step"]: end for _, end in steps}
    pauses = events(record, "delay") + events(record, "checkpoint", rank=0)
    releases = [time for _, time in record["releases"]]
    for start, end in steps:
        seconds = end["time"] - start
        for pause in pauses:
            if start < pause["time"] <= end["time"]:
                kind = faults[pause["fault"]]["kind"] if "fault" in pause else "checkpoint"
                parts[kind if kind in PARTS else "straggler"] += pause["seconds"]
                seconds -= pause["seconds"]
        if any(start < time <= end["time"] for time in releases):
            parts["hang"] += seconds - usual
            seconds = usual
        parts["productive" if last_runs[end["step"]] is end else "repeated"] += seconds
    for attempt in record["status"]["attempts"]:
        start, end = attempt["started_unix_ms"] / 1000, attempt["ended_unix_ms"] / 1000
        times = [mark["time"] for mark in marks if start <= mark["time"] <= end]
        parts["startup"] += times[0] - start
        parts["hang" if any(times[-1] < time <= end for time in releases) else "unknown"] += end - times[-1]
    return parts


def percentages(parts: dict[str, float]) -> dict[str, float]:
    return {part: 100 * value / sum(parts.values()) for part, value in parts.items()}


def goodput(record: dict) -> list[Trial]:
    if not record["status"].get("goodput"):
        return [Trial("goodput", "productive", None, ["not reported"])]
    truth = percentages(true_seconds(record))
    reported = percentages({part: record["status"]["goodput"][f"{part}_ms"] for part in PARTS})
    trials = []
    for part in PARTS:
        error = abs(reported[part] - truth[part])
        misses = [f"{reported[part]:.1f} % instead of {truth[part]:.1f} %"] if error > MAX_GOODPUT_ERROR_POINTS else []
        trials.append(Trial("goodput", part, error, misses))
    return trials


def trials(record: dict) -> list[Trial]:
    plan = record["plan"]
    if record["error"]:
        return [Trial("job", plan["purpose"], None, [record["error"]])]
    incidents = list(record["incidents"])
    result = [hang(record, index, released, incidents) for index, released in record["releases"]]
    for index, fault in enumerate(plan["faults"]):
        if fault["kind"] in STRAGGLERS:
            result.append(straggler(record, index, incidents))
        elif fault["kind"] not in HANGS:
            (event,) = events(record, "fault", fault=index)
            incident = first_incident(incidents, "crash", event["time"], float("inf"))
            result.append(
                Trial("crash", "exception", None, wrong(incident, rank=fault["rank"]) if incident else ["not reported"])
            )
    if plan["purpose"] == "preemption":
        result.append(lost_steps(record))
    elif plan["faults"]:
        result += goodput(record)
    false_reports = [" ".join(incident["lines"]) for incident in incidents]
    return [*result, Trial("false reports", plan["purpose"], len(false_reports), false_reports)]
