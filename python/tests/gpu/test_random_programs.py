"""Random programs of collectives, groups, streams and kernels, compared with a sequential model of all ranks.

FIREFLY_GPU_SEEDS is a number of seeds, or a range such as 17:18 to replay seed 17.
"""

import os
import random

import cuda_standin as standin
import numpy as np
import pytest
import torch
import torch.distributed as dist
from gpu_harness import on_gpus

SEEDS = range(*map(int, os.environ.get("FIREFLY_GPU_SEEDS", "6").split(":")))
STEPS, BUFFERS = 30, 4
# All group sizes divide these. The largest needs more pieces than there are slots.
SIZES, SIZE_WEIGHTS = [12, 1_200, 150_000, 1_200_000], [20, 20, 4, 1]


class Program:
    """One rank's run of the program that a seed selects. Integers keep the comparison exact."""

    def __init__(self, seed, rank, world):
        self.random, self.rank = random.Random(seed), rank
        self.size = self.random.choices(SIZES, SIZE_WEIGHTS)[0]
        start = np.arange(self.size, dtype=np.int32)
        self.model = [[start * (buffer + 1) + 7 * each for buffer in range(BUFFERS)] for each in range(world)]
        self.tensors = [torch.from_numpy(array).cuda() for array in self.model[rank]]
        self.groups = [(list(range(world)), dist.group.WORLD)]
        for _ in range(self.random.randrange(3)):
            ranks = sorted(self.random.sample(range(world), self.random.randint(2, world)))
            self.groups.append((ranks, dist.new_group(ranks)))
        self.pending = []  # work, group, buffers

    def run(self):
        steps = [self.collective, self.kernel, self.message, self.switch_stream, self.reallocate, self.stall]
        for _ in range(STEPS):
            self.random.choices(steps, [10, 4, 1, 1, 1, 1])[0](*self.random.sample(range(BUFFERS), 2))
        self.wait(range(BUFFERS))
        for number, (tensor, expected) in enumerate(zip(self.tensors, self.model[self.rank], strict=True)):
            assert np.array_equal(tensor.cpu().numpy(), expected), f"buffer {number} is wrong"
        for ranks, group in self.groups[1:]:
            if self.rank in ranks:
                dist.destroy_process_group(group)

    def wait(self, buffers, ordered_by=None):
        """Waits for the operations on some buffers. A group's own collectives are ordered without a wait."""
        for entry in [entry for entry in self.pending if entry[1] is not ordered_by and entry[2] & set(buffers)]:
            entry[0].wait()
            self.pending.remove(entry)

    def kernel(self, target, source):
        self.wait([target, source])
        self.tensors[target].add_(self.tensors[source], alpha=self.rank + 2)
        for rank, arrays in enumerate(self.model):
            arrays[target] = arrays[target] + arrays[source] * (rank + 2)

    def switch_stream(self, *_):
        stream = torch.cuda.Stream(priority=self.random.choice([0, -1, -3]))
        stream.wait_stream(torch.cuda.current_stream())
        torch.cuda.set_stream(stream)
        for tensor in self.tensors:
            tensor.record_stream(stream)

    def reallocate(self, target, _):
        """Returns a buffer to the caching allocator, which gives it out again at once."""
        self.wait([target])
        self.tensors[target] = self.tensors[target].clone()
        torch.full_like(self.tensors[target], -1)

    def stall(self, *_):
        rank, seconds = self.random.randrange(len(self.model)), self.random.random() * 0.01
        if rank == self.rank and standin.ACTIVE:
            standin.keep_busy(seconds)

    def message(self, target, source):
        sender, receiver = self.random.sample(range(len(self.model)), 2)
        self.model[receiver][target] = self.model[sender][source]
        if self.rank == sender:
            self.wait([source])
            self.pending.append((dist.isend(self.tensors[source], receiver), "message", {source}))
        elif self.rank == receiver:
            self.wait([target])
            self.pending.append((dist.irecv(self.tensors[target], sender), "message", {target}))

    def collective(self, target, source):
        ranks, group = self.random.choice(self.groups)
        root, asynchronous = self.random.choice(ranks), self.random.random() < 0.6
        kind = self.random.choice(["all_reduce", "broadcast", "all_gather", "reduce_scatter", "all_to_all", "scatter"])
        self.update_model(kind, ranks, root, target, source)
        if self.rank not in ranks:
            return
        # torch's NCCL backend copies the root's block of a scatter outside the group's order.
        order = "none" if kind == "scatter" and dist.get_backend() == "nccl" else group
        self.wait([target, source], ordered_by=group if order is group else None)
        out, given, block = self.tensors[target], self.tensors[source], self.size // len(ranks)
        function, *arguments = {
            "all_reduce": (dist.all_reduce, out),
            "broadcast": (dist.broadcast, out, root),
            "all_gather": (dist.all_gather_into_tensor, out, given[:block]),
            "reduce_scatter": (dist.reduce_scatter_tensor, out[:block], given),
            "all_to_all": (dist.all_to_all_single, out, given),
            "scatter": (dist.scatter, out[:block], list(given.split(block)) if self.rank == root else None, root),
        }[kind]
        work = function(*arguments, group=group, async_op=asynchronous)
        if asynchronous:
            self.pending.append((work, order, {target, source}))

    def update_model(self, kind, ranks, root, target, source):
        before = {rank: self.model[rank][target] for rank in ranks}
        blocks = {rank: np.split(self.model[rank][source], len(ranks)) for rank in ranks}
        for place, rank in enumerate(ranks):
            if kind == "all_reduce":
                result = sum(before.values())
            elif kind == "broadcast":
                result = before[root]
            elif kind == "all_gather":
                result = np.concatenate([blocks[each][0] for each in ranks])
            elif kind == "reduce_scatter":
                result = sum(blocks[each][place] for each in ranks)
            elif kind == "all_to_all":
                result = np.concatenate([blocks[each][place] for each in ranks])
            else:
                result = blocks[root][place]
            self.model[rank][target] = np.concatenate([result, before[rank][len(result) :]])


@pytest.mark.parametrize(("world", "ranks_per_node"), [(2, 2), (4, 2)])
def test_random_programs_give_the_results_of_the_model(world, ranks_per_node):
    def body(rank):
        for seed in SEEDS:
            if standin.ACTIVE:
                standin.set_delays(seed * world + rank)
            try:
                Program(seed, rank, world).run()
            except Exception as error:
                raise AssertionError(f"replay with FIREFLY_GPU_SEEDS={seed}:{seed + 1}") from error

    def environment(rank):
        return {"FIREFLY_NODE_ID": f"node{rank // ranks_per_node}"}

    on_gpus(world, body, environment=environment, watchdog=180 + 3 * len(SEEDS))
