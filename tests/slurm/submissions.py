"""Seeded combinations of the node, task, CPU and GPU options, and what each of them got."""

import random
import re
from dataclasses import dataclass

# The values suit the clusters of cluster.sh: two nodes, each with two CPUs and two GPUs.
OPTIONS = {
    "nodes": ["1", "2", "2", "1-2"],
    "ntasks": ["1", "2", "2", "3", "4"],
    "ntasks-per-node": ["1", "2"],
    "ntasks-per-gpu": ["1", "2"],
    "cpus-per-task": ["1", "1", "2"],
    "cpus-per-gpu": ["1", "2"],
    "gpus": ["1", "2", "2", "3", "4"],
    "gpus-per-node": ["1", "2"],
    "gpus-per-task": ["1", "1", "2"],
    "gres": ["gpu:1", "gpu:2"],
}
# The allocations in which generated steps run.
ALLOCATIONS = [
    "--nodes=1 --ntasks=2 --gres=gpu:2",
    "--nodes=2 --ntasks-per-node=2 --gres=gpu:2",
    "--nodes=2 --ntasks=4 --gpus-per-node=2",
    "--nodes=2 --ntasks=4 --gpus-per-task=1",
    "--nodes=2 --exclusive --gres=gpu:2",
]
# Slurm refuses these pairs, so only a few submissions have one.
INCOMPATIBLE = [
    {"ntasks-per-gpu", "gpus-per-task"},
    {"ntasks-per-gpu", "ntasks-per-node"},
    {"cpus-per-gpu", "cpus-per-task"},
]

PRELUDE = """
cat >task <<'END'
#!/bin/sh
echo "task $SLURM_PROCID of $SLURM_NTASKS on node $SLURM_NODEID of $SLURM_NNODES with GPUs [$CUDA_VISIBLE_DEVICES]"
END
cat >script <<'END'
#!/bin/bash
env | grep -E '^SLURM_(NNODES|NTASKS_PER_GPU|GPUS|GPUS_PER_NODE|GPUS_PER_TASK|CPUS_PER_GPU|CPUS_PER_TASK)=' | sort
timeout 20 env "$@" ./task >tasks && sort tasks || echo "step refused"
touch finished
END
chmod +x task script
batch() {
    rm -f finished
    sbatch -Q -o out -e err "$@" || { echo "job refused"; return; }
    for _ in $(seq 300); do [ -e finished ] && break; sleep 0.1; done
    [ -e finished ] && settle && cat out && cat err >&2 || { echo "job refused"; scancel -u root; }
}
allocate() { timeout 30 salloc -Q "$@" >out && cat out || echo "job refused"; }
run() { timeout 30 srun -Q "$@" ./task >tasks && sort tasks || echo "job refused"; }
# The next job must find idle nodes, because its shape may depend on them.
settle() { while [ -n "$(squeue -h)" ]; do sleep 0.1; done; }
"""


@dataclass(frozen=True)
class Submission:
    # The function of PRELUDE, or "step".
    form: str
    options: str
    allocation: str = ""

    def command(self) -> str:
        if self.form == "step":
            return f"batch {self.allocation} script srun {self.options}"
        return f"{self.form} {self.options}" + ("" if self.form == "run" else " ./script srun")

    def values(self) -> dict[str, int]:
        """The options' numbers. A range of nodes is left out."""
        return {name: int(value) for name, value in re.findall(r"--([a-z-]+)=(?:gpu:)?(\d+)(?= |$)", self.options)}

    def crashes_slurm(self) -> bool:
        """slurmctld 22.05 dies if the GPU options of `srun` need more nodes than it has tasks."""
        values = self.values()
        has_gpu_nodes = "gpus" in values and ("gpus-per-node" in values or "gres" in values)
        return self.form == "run" and has_gpu_nodes and ("ntasks" in values or "ntasks-per-node" in values)


def generate(seed: int, count: int) -> list[Submission]:
    """Distinct submissions. About half use `sbatch`, and the others `srun`, `salloc` or a step."""
    generator = random.Random(seed)
    submissions: dict[Submission, None] = {}
    while len(submissions) < count:
        names = set(generator.sample(list(OPTIONS), generator.choice([1, 2, 2, 3, 3, 3, 4])))
        if any(pair <= names for pair in INCOMPATIBLE) and generator.random() < 0.9:
            continue
        options = " ".join(f"--{name}={generator.choice(OPTIONS[name])}" for name in OPTIONS if name in names)
        form = generator.choices(["batch", "run", "allocate", "step"], weights=[10, 4, 1, 5])[0]
        submission = Submission(form, options, generator.choice(ALLOCATIONS) if form == "step" else "")
        if not submission.crashes_slurm():
            submissions[submission] = None
    return list(submissions)


@dataclass
class Outcome:
    stdout: str
    stderr: str

    def tasks(self) -> list[tuple[str, frozenset[str]]]:
        """The node and the GPUs of each task. Empty after a refusal."""
        found = re.findall(r"on node (\d) of \d with GPUs \[(.*)\]", self.stdout)
        return [(node, frozenset(gpus.split(",")) - {""}) for node, gpus in found]

    def honours(self, submission: Submission) -> bool:
        """Whether the tasks ran as Slurm's manual defines the options."""
        tasks, values = self.tasks(), submission.values()
        nodes = {node: [gpus for other, gpus in tasks if other == node] for node, _ in tasks}
        per_node = [len(frozenset().union(*own)) for own in nodes.values()]
        is_bound = bool({"gpus-per-task", "ntasks-per-gpu"} & values.keys()) or "-per-task" in submission.allocation

        def is_amount(got: int, wanted: int) -> bool:
            # Tasks that are bound to their GPUs may leave some unused.
            return got == wanted or (got < wanted and is_bound)

        def has_tasks_per_node(wanted: int) -> bool:
            is_maximum = bool({"ntasks", "gpus-per-task"} & values.keys()) or "--ntasks" in submission.allocation
            return all(len(own) == wanted or (len(own) < wanted and is_maximum) for own in nodes.values())

        # Of `--gres` and `--gpus-per-node`, Slurm uses one.
        if {"gres", "gpus-per-node"} <= values.keys():
            del values["gpus-per-node" if submission.form == "step" else "gres"]
        checks = {
            "nodes": lambda wanted: len(nodes) == min(wanted, len(tasks)),
            "ntasks": lambda wanted: len(tasks) == wanted,
            "ntasks-per-node": has_tasks_per_node,
            "ntasks-per-gpu": lambda wanted: all(
                len(gpus) == 1 and tasks.count((node, gpus)) <= wanted for node, gpus in tasks
            ),
            "gpus": lambda wanted: sum(per_node) == wanted,
            "gpus-per-node": lambda wanted: all(is_amount(got, wanted) for got in per_node),
            "gres": lambda wanted: all(is_amount(got, wanted) for got in per_node),
            "gpus-per-task": lambda wanted: all(
                len(gpus) == wanted and tasks.count((node, gpus)) == 1 for node, gpus in tasks
            ),
        }
        return bool(tasks) and all(checks[name](value) for name, value in values.items() if name in checks)
