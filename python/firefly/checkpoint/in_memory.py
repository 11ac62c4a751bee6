"""In-memory checkpoints: a snapshot of the whole state after each step, in the memory of two nodes.

Weights and optimizer state are copied during the next step, which only reads them. The next optimizer step waits
for the copy. Two slots alternate, and one is overwritten only when all ranks have completed the other.
"""

import contextlib
import os
import secrets
import socket
import weakref
from typing import Any

import torch
from torch.optim import Optimizer

from .._address import bind
from . import native
from .device_copy import DeviceCopy
from .layout import CheckpointError, Index, Part, Path, merge, parse
from .memory import SharedFile
from .ranks import Ranks
from .reading import read_header
from .replicas import RankContent, Replica, Snapshot, first_owners, latest_complete, place_replicas, relocate, size_of
from .shm import ShmDirectory, available_bytes, node_id
from .state import State
from .writing import Share, follow

__all__ = ["FoundSnapshot", "InMemoryCheckpoints"]

_HEADER_BYTES = 1 << 20
"""The estimated size of a file's header."""


class InMemoryCheckpoints:
    """This rank's in-memory checkpoints. An error disables them, but never stops training."""

    def __init__(self, folder: str) -> None:
        self.directory = ShmDirectory(folder)
        self.step = -1
        self.planned = False
        self.problem: Exception | None = None
        self._slot, self._clean = 1, [False, False]
        self._shares: list[Share] = []
        self._files: dict[tuple[int, int], SharedFile] = {}
        self._on_node: set[int] | None = None
        self._copies: list[native.MemoryCopy | DeviceCopy] = []
        self._link: native.Link | None = None
        self._address: tuple[str, int, bytes] | None = None
        self._hooked: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # This also runs when the program exits.
        weakref.finalize(self, self.directory.release)

    def is_busy(self) -> bool:
        """Whether the last copy is still in flight."""
        return not all(copy.is_done() for copy in self._copies)

    def plan(
        self, ranks: Ranks, holds: list[RankContent], shares: list[list[Part]], paths: dict[str, Path]
    ) -> str | None:
        """Assigns files and their replicas to ranks. Returns the reason if that fails, for example for lack of
        memory.
        """
        self._end()
        self.planned = False
        where: tuple[object, ...] = ()
        try:
            where = node_id(self.directory)
        except OSError as error:
            self.problem = error
        nodes = ranks.gather(where)
        replicas, values = place_replicas(holds, shares, nodes), first_owners(holds)
        replicated = [rank for rank, replica in enumerate(replicas) if replica and replica.rank == ranks.rank]
        tensors, _ = holds[ranks.rank]
        self._shares = []
        for rank in (ranks.rank, *replicated):
            parts = [relocate(part, tensors) for part in shares[rank]]
            if rank == ranks.rank or replicas[rank] == Replica(ranks.rank, local=True):
                self._shares.append(Share(rank, [part for part in parts if part], tensors, values[rank], paths))
        needs = 2 * sum(_HEADER_BYTES + size_of(shares[rank], holds[rank][0]) for rank in (ranks.rank, *replicated))
        free = 0
        try:
            self.directory.acquire()
            free = available_bytes() + sum(os.stat(file).st_size for _, file in self.directory.files())
        except OSError as error:
            self.problem = error
        reports = ranks.gather((needs, free, self.problem and str(self.problem)))
        for rank, (_, _, problem) in enumerate(reports):
            if problem:
                return f"rank {rank}: {problem}"
        for each in set(nodes):
            there = [what for what, at in zip(reports, nodes, strict=True) if at == each]
            wanted, available = sum(need for need, _, _ in there), min(free for _, free, _ in there)
            if wanted > available:
                return f"they need {wanted / 1e9:.1f} GB of a node's memory, but only {available / 1e9:.1f} GB are available"
        if nodes.index(where) == ranks.rank:
            here_too = {rank for rank, replica in enumerate(replicas) if replica and nodes[replica.rank] == where}
            self._on_node = here_too | {rank for rank, at in enumerate(nodes) if at == where}
        self._clean = [False, False]
        self._connect(ranks, replicas)
        self.planned = True
        return None

    def _connect(self, ranks: Ranks, replicas: list[Replica | None]) -> None:
        """Connects to the rank that stores the replica of our file, if the file must be sent."""
        self._link = None
        receivers = {replica.rank for replica in replicas if replica and not replica.local}
        if not receivers:
            return
        try:
            if ranks.rank in receivers and self._address is None:
                secret = secrets.token_bytes(32)
                listener, host = bind(socket.SOCK_STREAM)
                listener.listen()
                self._address = host, listener.getsockname()[1], secret
                native.keep(listener, str(self.directory.path), secret)
        except OSError as error:
            self.problem = error
        addresses = ranks.gather(self._address)
        replica = replicas[ranks.rank]
        if replica is None or replica.local or addresses[replica.rank] is None:
            return
        host, port, secret = addresses[replica.rank]
        host = host or os.environ["MASTER_ADDR"]
        try:
            self._link = native.Link(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", secret)
        except OSError as error:
            self.problem = error

    def start(self, step: int, run: int, ranks: Ranks, state: State, encoded: dict[str, tuple[Path, Any]]) -> None:
        """Starts a copy. All ranks must have completed the previous one."""
        self._end()
        self._slot = 1 - self._slot
        self.step = step
        self.directory.needed = True
        try:
            if self._on_node is not None and not self._clean[self._slot]:
                self.directory.remove_others(self._slot, self._on_node)
                self._clean[self._slot] = True
            for share in self._shares:
                at = self._slot, share.rank
                if at not in self._files:
                    self._files[at] = SharedFile(self.directory.file(*at))
                place = {"step": step, "run": run, "rank": share.rank, "ranks": ranks.size}
                values = [encoded[name] for name in share.values]
                to = (self._link, *at) if self._link and share.rank == ranks.rank else None
                self._copies.append(follow(place, share, state, values, self._files[at], to))
        except (OSError, CheckpointError) as error:
            self.problem = error
        for optimizer in state.optimizers:
            if optimizer not in self._hooked:
                self._hooked.add(optimizer)
                optimizer.register_step_pre_hook(lambda *_: self._before_step())

    def _before_step(self) -> None:
        for copy in self._copies:
            if isinstance(copy, DeviceCopy):
                copy.block_streams()
            else:
                self._wait_for(copy)

    def wait(self) -> None:
        """Waits until the copies in this node's memory are complete."""
        for copy in self._copies:
            self._wait_for(copy)

    def wait_for_devices(self) -> None:
        """Keeps the host at most one step ahead of the devices. Otherwise it would find them busy and skip steps."""
        for copy in self._copies:
            if isinstance(copy, DeviceCopy):
                self._wait_for(copy)

    def _wait_for(self, copy: native.MemoryCopy | DeviceCopy) -> None:
        try:
            copy.wait(committed=False)
        except (OSError, CheckpointError) as error:
            self.problem = error

    def saved(self, step: int) -> None:
        """Records that `step` is on disk."""
        self.directory.needed = step < self.step

    def remove(self) -> None:
        """Frees the shared memory."""
        self._end()
        for file in self._files.values():
            file.close()
        self._files, self.planned, self.step = {}, False, -1
        self.directory.remove()

    def _end(self) -> None:
        for copy in self._copies:
            copy.close()
        self._copies = []

    def find(self, ranks: Ranks) -> "FoundSnapshot | None":
        """The latest snapshot whose files are all on the nodes of this run."""
        files: dict[tuple[Snapshot, int], tuple[bytes, int]] = {}
        where: tuple[object, ...] = ()
        with contextlib.suppress(OSError):  # there may be no shared memory
            where = node_id(self.directory)
        # Another program may load a running job's checkpoints, but must not use its memory. Only one rank checks the
        # lock, because several would mistake each other for that job.
        taken = bool(where) and os.environ.get("LOCAL_RANK", "0") == "0" and self.directory.in_use()
        reports = ranks.gather((where, taken))
        nodes = [at for at, _ in reports]
        neighbours = [rank for rank, at in enumerate(nodes) if at == where]
        usable = where and not any(reports[rank][1] for rank in neighbours)
        for slot, file in self.directory.files()[neighbours.index(ranks.rank) :: len(neighbours)] if usable else ():
            try:
                text, size = read_header(file)
                index = parse(file, text, size, native.crc32c)
            except (OSError, CheckpointError):  # the rank failed while it wrote this file
                continue
            files[Snapshot(index.run, index.step, index.ranks, slot), index.rank] = text, size
        found = latest_complete(ranks.gather(list(files)))
        if found is None:
            return None
        copy, owners = found
        give = {number: files[copy, number] for number, ranks_ in enumerate(owners) if ranks_[0] == ranks.rank}
        headers = {number: header for each in ranks.gather(give) for number, header in each.items()}
        return FoundSnapshot(copy, owners, nodes, headers, self.directory)

    def resume_from(self, copy: Snapshot) -> None:
        """Keeps the next copy from overwriting this snapshot."""
        self._slot = copy.slot


class FoundSnapshot:
    """A snapshot that an earlier run left on the nodes of this run."""

    def __init__(
        self,
        copy: Snapshot,
        owners: list[list[int]],
        nodes: list[Any],
        headers: dict[int, tuple[bytes, int]],
        directory: ShmDirectory,
    ) -> None:
        self.copy, self._owners, self._nodes, self._directory = copy, owners, nodes, directory
        self._headers = headers
        self.path = str(directory.path / str(copy.slot))

    def index(self) -> Index:
        files = []
        for number in range(self.copy.ranks):
            text, size = self._headers[number]
            files.append(parse(self._directory.file(self.copy.slot, number), text, size, native.crc32c))
        return merge(files)

    def fetch(self, ranks: Ranks, files: set[str]) -> None:
        """Fetches those of `files` that only other nodes have."""
        numbers = [number for number in range(self.copy.ranks) if self._directory.file(self.copy.slot, number) in files]
        needs = ranks.gather(numbers)
        transfers = []
        for number, owners in enumerate(self._owners):
            # One rank receives the file for its whole node.
            served = {self._nodes[rank] for rank in owners}
            for rank, wanted in enumerate(needs):
                if number in wanted and self._nodes[rank] not in served:
                    served.add(self._nodes[rank])
                    transfers.append((number, owners[rank % len(owners)], rank))
        problem: Exception | None = None
        taken: dict[int, SharedFile] = {}
        try:
            for number, _, to in transfers:
                if to == ranks.rank:
                    self._directory.acquire()
                    taken[number] = SharedFile(self._directory.file(self.copy.slot, number))
                    taken[number].reserve(self._headers[number][1])
        except OSError as error:
            problem = error
        ranks.agree(problem)
        for number, sender, to in transfers:
            if ranks.rank == sender:
                file = SharedFile(self._directory.file(self.copy.slot, number))
                ranks.send(file.content()[8:], to)
                file.close()
            elif ranks.rank == to:
                content = taken[number].content()
                ranks.receive(content[8:], sender)
                # Writing the header's length makes the file valid.
                length = len(self._headers[number][0]).to_bytes(8, "little")
                content[:8] = torch.frombuffer(bytearray(length), dtype=torch.uint8)
                taken[number].close()
        ranks.agree(None)
