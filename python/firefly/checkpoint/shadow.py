"""A copy of the whole state after each step, in the memory of two nodes.

Threads copy weights and optimizer while the trainer computes the next step, which only reads them; the optimizer's next
step waits for the end of that. Two slots are used by turns: one is written to only when all ranks have the other one whole.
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
from .homes import Copy, Holds, Home, first_owners, newest, relocate, second_homes, size_of
from .layout import CheckpointError, Index, Part, Path, merge, parse
from .memory import SharedFile
from .place import Place, node, room
from .ranks import Ranks
from .reading import read_header
from .state import State
from .writing import Share, follow

__all__ = ["Found", "Shadow"]

_HEADER = 1 << 20
"""What is reckoned for the header of a file."""


class Shadow:
    """The copies that this rank makes. What goes wrong ends them, and never the trainer."""

    def __init__(self, folder: str) -> None:
        self.place = Place(folder)
        self.step = -1
        self.planned = False
        self.problem: Exception | None = None
        self._slot, self._clean = 1, [False, False]
        self._shares: list[Share] = []
        self._files: dict[tuple[int, int], SharedFile] = {}
        self._on_node: set[int] | None = None
        self._copies: list[native.Shadow] = []
        self._link: native.Link | None = None
        self._address: tuple[str, int, bytes] | None = None
        self._guarded: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # At the latest when the program ends.
        weakref.finalize(self, self.place.leave)

    def is_busy(self) -> bool:
        """Whether the last copy is not whole yet."""
        return not all(copy.is_over() for copy in self._copies)

    def plan(self, ranks: Ranks, holds: list[Holds], shares: list[list[Part]], paths: dict[str, Path]) -> str | None:
        """Shares out who keeps what. Gives the reason if there is no room."""
        self._end()
        self.planned = False
        where: tuple[object, ...] = ()
        try:
            where = node(self.place)
        except OSError as error:
            self.problem = error
        nodes = ranks.gather(where)
        homes, values = second_homes(holds, shares, nodes), first_owners(holds)
        keeps = [rank for rank, home in enumerate(homes) if home and home.rank == ranks.rank]
        tensors, _ = holds[ranks.rank]
        self._shares = []
        for rank in (ranks.rank, *keeps):
            parts = [relocate(part, tensors) for part in shares[rank]]
            if rank == ranks.rank or homes[rank] == Home(ranks.rank, has=True):
                self._shares.append(Share(rank, [part for part in parts if part], tensors, values[rank], paths))
        needs = 2 * sum(_HEADER + size_of(shares[rank], holds[rank][0]) for rank in (ranks.rank, *keeps))
        free = 0
        try:
            self.place.take()
            free = room() + sum(os.stat(file).st_size for _, file in self.place.files())
        except OSError as error:
            self.problem = error
        everybody = ranks.gather((needs, free, self.problem and str(self.problem)))
        for rank, (_, _, problem) in enumerate(everybody):
            if problem:
                return f"rank {rank}: {problem}"
        for each in set(nodes):
            there = [what for what, at in zip(everybody, nodes, strict=True) if at == each]
            wanted, spared = sum(need for need, _, _ in there), min(free for _, free, _ in there)
            if wanted > spared:
                return (
                    f"they need {wanted / 1e9:.1f} GB of a node's memory, but only {spared / 1e9:.1f} GB are available"
                )
        if nodes.index(where) == ranks.rank:
            here_too = {rank for rank, home in enumerate(homes) if home and nodes[home.rank] == where}
            self._on_node = here_too | {rank for rank, at in enumerate(nodes) if at == where}
        self._clean = [False, False]
        self._connect(ranks, homes)
        self.planned = True
        return None

    def _connect(self, ranks: Ranks, homes: list[Home | None]) -> None:
        """Finds the rank that keeps our file, if it has to be sent."""
        self._link = None
        keepers = {home.rank for home in homes if home and not home.has}
        if not keepers:
            return
        try:
            if ranks.rank in keepers and self._address is None:
                secret = secrets.token_bytes(32)
                listener, host = bind(socket.SOCK_STREAM)
                listener.listen()
                self._address = host, listener.getsockname()[1], secret
                native.keep(listener, str(self.place.path), secret)
        except OSError as error:
            self.problem = error
        addresses = ranks.gather(self._address)
        home = homes[ranks.rank]
        if home is None or home.has or addresses[home.rank] is None:
            return
        host, port, secret = addresses[home.rank]
        host = host or os.environ["MASTER_ADDR"]
        try:
            self._link = native.Link(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", secret)
        except OSError as error:
            self.problem = error

    def start(self, step: int, run: int, ranks: Ranks, state: State, encoded: dict[str, tuple[Path, Any]]) -> None:
        """Begins to copy. All ranks have the copy before."""
        self._end()
        self._slot = 1 - self._slot
        self.step = step
        self.place.of_use = True
        try:
            if self._on_node is not None and not self._clean[self._slot]:
                self.place.keep(self._slot, self._on_node)
                self._clean[self._slot] = True
            for share in self._shares:
                at = self._slot, share.rank
                if at not in self._files:
                    self._files[at] = SharedFile(self.place.file(*at))
                place = {"step": step, "run": run, "rank": share.rank, "ranks": ranks.size}
                values = [encoded[name] for name in share.values]
                to = (self._link, *at) if self._link and share.rank == ranks.rank else None
                self._copies.append(follow(place, share, state, values, self._files[at], to))
        except (OSError, CheckpointError) as error:
            self.problem = error
        for optimizer in state.optimizers:
            if optimizer not in self._guarded:
                self._guarded.add(optimizer)
                optimizer.register_step_pre_hook(lambda *_: self.wait())

    def wait(self) -> None:
        """Returns when the tensors may change again."""
        for copy in self._copies:
            try:
                copy.wait(committed=False)
            except (OSError, CheckpointError) as error:
                self.problem = error

    def saved(self, step: int) -> None:
        """So much is on disk."""
        self.place.of_use = step < self.step

    def remove(self) -> None:
        """Gives the memory back."""
        self._end()
        for file in self._files.values():
            file.close()
        self._files, self.planned, self.step = {}, False, -1
        self.place.remove()

    def _end(self) -> None:
        for copy in self._copies:
            copy.close()
        self._copies = []

    def find(self, ranks: Ranks) -> "Found | None":
        """The latest copy of which the nodes of this run have all."""
        files: dict[tuple[Copy, int], tuple[bytes, int]] = {}
        where: tuple[object, ...] = ()
        with contextlib.suppress(OSError):  # there may be no shared memory
            where = node(self.place)
        # Others may look at a run's checkpoints while it goes on: its memory is its own. One rank asks, since several would
        # take each other for that run.
        taken = bool(where) and os.environ.get("LOCAL_RANK", "0") == "0" and self.place.in_use()
        told = ranks.gather((where, taken))
        nodes = [at for at, _ in told]
        neighbours = [rank for rank, at in enumerate(nodes) if at == where]
        usable = where and not any(told[rank][1] for rank in neighbours)
        for slot, file in self.place.files()[neighbours.index(ranks.rank) :: len(neighbours)] if usable else ():
            try:
                text, size = read_header(file)
                index = parse(file, text, size, native.crc32c)
            except (OSError, CheckpointError):  # the rank was lost while it wrote this
                continue
            files[Copy(index.run, index.step, index.ranks, slot), index.rank] = text, size
        found = newest(ranks.gather(list(files)))
        if found is None:
            return None
        copy, owners = found
        give = {number: files[copy, number] for number, ranks_ in enumerate(owners) if ranks_[0] == ranks.rank}
        headers = {number: header for each in ranks.gather(give) for number, header in each.items()}
        return Found(copy, owners, nodes, headers, self.place)

    def goes_on_from(self, copy: Copy) -> None:
        """The next copy does not take the place of this one."""
        self._slot = copy.slot


class Found:
    """A copy of the state that an earlier run has left on the nodes of this one."""

    def __init__(
        self, copy: Copy, owners: list[list[int]], nodes: list[Any], headers: dict[int, tuple[bytes, int]], place: Place
    ) -> None:
        self.copy, self._owners, self._nodes, self._place = copy, owners, nodes, place
        self._headers = headers
        self.path = str(place.path / str(copy.slot))

    def index(self) -> Index:
        files = []
        for number in range(self.copy.ranks):
            text, size = self._headers[number]
            files.append(parse(self._place.file(self.copy.slot, number), text, size, native.crc32c))
        return merge(files)

    def fetch(self, ranks: Ranks, files: set[str]) -> None:
        """Brings those of `files` here that only other nodes have."""
        numbers = [number for number in range(self.copy.ranks) if self._place.file(self.copy.slot, number) in files]
        needs = ranks.gather(numbers)
        ways = []
        for number, owners in enumerate(self._owners):
            # One rank of a node takes it for all.
            served = {self._nodes[rank] for rank in owners}
            for rank, wanted in enumerate(needs):
                if number in wanted and self._nodes[rank] not in served:
                    served.add(self._nodes[rank])
                    ways.append((number, owners[rank % len(owners)], rank))
        problem: Exception | None = None
        taken: dict[int, SharedFile] = {}
        try:
            for number, _, to in ways:
                if to == ranks.rank:
                    self._place.take()
                    taken[number] = SharedFile(self._place.file(self.copy.slot, number))
                    taken[number].room(self._headers[number][1])
        except OSError as error:
            problem = error
        ranks.agree(problem)
        for number, giver, to in ways:
            if ranks.rank == giver:
                file = SharedFile(self._place.file(self.copy.slot, number))
                ranks.send(file.content()[8:], to)
                file.close()
            elif ranks.rank == to:
                content = taken[number].content()
                ranks.receive(content[8:], giver)
                # Now it counts.
                length = len(self._headers[number][0]).to_bytes(8, "little")
                content[:8] = torch.frombuffer(bytearray(length), dtype=torch.uint8)
                taken[number].close()
        ranks.agree(None)
