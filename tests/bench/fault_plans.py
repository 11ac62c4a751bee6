"""The seeded plans of the jobs that faults.py submits. The scripts in unchanged/ follow them."""

import itertools
import random
from dataclasses import dataclass, field

TRAINERS = ("ddp", "transformers", "lightning", "deepspeed")
BACKENDS = ("gloo", "ffreduce", "nccl")
LAUNCHERS = ("direct", "torchrun", "srun")
# The names are the causes that `ff job why` should report.
HANGS = ("code", "loader", "file", "stopped", "skipped-collective")
STRAGGLERS = ("computation", "data", "gc")
SIGNAL_HANDLERS = (
    *itertools.product(("transformers", "lightning", "exit-handler"), ("torchrun", "srun")),
    ("submitit", "srun"),
)
# It exceeds the target of 100 steps, so that a late report is told from none.
STRAGGLER_STEPS = 120
NEVER = 10**6


@dataclass
class Fault:
    kind: str
    rank: int
    step: int
    steps: int


@dataclass
class Plan:
    purpose: str
    trainer: str
    backend: str
    launcher: str
    ranks: int
    step_seconds: float
    steps: int = 0
    faults: list[Fault] = field(default_factory=list)
    slowdown: float = 0.2
    checkpoint_interval: int = NEVER
    checkpoint_seconds: int = 0
    evaluation_interval: int = NEVER
    evaluation_seconds: int = 0
    compilation_step: int = NEVER
    compilation_seconds: int = 0
    preemption_step: int | None = None

    def add_faults(self, kinds: list[str], generator: random.Random) -> None:
        """Each fault follows some healthy steps."""
        for kind in kinds:
            length = STRAGGLER_STEPS if kind in STRAGGLERS else 1
            step = self.steps + generator.randint(40, 60)
            self.faults.append(Fault(kind, generator.randrange(self.ranks), step, length))
            self.steps = step + length
        self.steps += 20


def with_faults(plan: Plan, generator: random.Random) -> None:
    """Every hang and straggler. A skipped collective comes last, because the job cannot continue after it."""
    kinds = [*HANGS[:-1], *STRAGGLERS]
    generator.shuffle(kinds)
    plan.add_faults([*kinds, HANGS[-1]], generator)


def with_restart(plan: Plan, generator: random.Random) -> None:
    """Every part of the goodput: a straggler, a hang, checkpoints, and steps that are repeated after a crash."""
    plan.add_faults([generator.choice(STRAGGLERS), generator.choice(HANGS[:-1]), "crash"], generator)
    plan.checkpoint_interval = (plan.faults[-1].step - generator.randint(20, 35)) // 2
    plan.checkpoint_seconds = generator.randint(5, 15)


def with_pauses(plan: Plan, generator: random.Random) -> None:
    """One evaluation, compilation and checkpoint, each of which takes as long as a reported hang."""
    plan.steps = 130
    plan.evaluation_interval, plan.checkpoint_interval, plan.compilation_step = generator.sample(range(70, 125, 5), 3)
    plan.evaluation_seconds, plan.checkpoint_seconds, plan.compilation_seconds = generator.choices(range(40, 90), k=3)


def with_preemption(plan: Plan, generator: random.Random) -> None:
    """It saves only at the signal, and takes longer than the 2 s between the final SIGTERM and SIGKILL."""
    plan.steps = 1000
    plan.preemption_step = generator.randint(10, 30)
    plan.checkpoint_seconds = 3


PURPOSES = {"faults": with_faults, "restart": with_restart, "healthy": with_pauses, "preemption": with_preemption}


def plan(purpose: str, index: int, seed: int, ranks: int, step_seconds: float) -> Plan:
    """Consecutive indices vary the trainer, the backend and the launcher, so that few jobs cover much."""
    trainers = (*TRAINERS, "pipeline") if purpose == "healthy" else TRAINERS
    trainer, launcher = trainers[index % len(trainers)], LAUNCHERS[(index + index // 3) % len(LAUNCHERS)]
    if purpose == "preemption":
        trainer, launcher = SIGNAL_HANDLERS[index % len(SIGNAL_HANDLERS)]
    result = Plan(purpose, trainer, BACKENDS[index % len(BACKENDS)], launcher, ranks, step_seconds)
    PURPOSES[purpose](result, random.Random(f"{seed} {purpose} {index}"))
    return result
