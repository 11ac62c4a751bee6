"""The writing of a rank's share of a checkpoint, to disk or to shared memory."""

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from .._failure import failure
from . import native
from .device_copy import DeviceCopy
from .layout import ITEM_BYTES, CheckpointError, Content, Held, Part, Path, Stored, name_of
from .memory import Memory, SharedFile, accelerator_of, is_plain, pack, view_like
from .reading import within
from .state import State, Tensor

__all__ = ["Share", "file_order", "follow", "require_valid_state", "write"]


def require_valid_state() -> None:
    """Raises if a collective has failed. Its output may be anywhere in the state, and would get valid checksums."""
    if cause := failure():
        raise CheckpointError(
            "cannot save: a collective failed in this process, so the state may be invalid. Restart, load a checkpoint, "
            f"or repair the state and call firefly.clear_failure(). Cause: {cause}"
        )


def file_order(part: Stored) -> Any:
    """The order of parts in a file."""
    return -ITEM_BYTES[part.dtype], name_of(part.path), part.box


class Share:
    """The content of one rank's file, as parts of the writing rank's tensors."""

    def __init__(
        self, rank: int, parts: list[Part], holds: Mapping[str, Held], values: set[str], paths: dict[str, Path]
    ) -> None:
        described = []
        for part in parts:
            held = holds[part.name]
            described.append((Stored(paths[part.name], held.dtype, held.shape, part.box), part))
        described.sort(key=lambda each: file_order(each[0]))
        self.rank, self.values = rank, sorted(values)
        self._parts = [part for _, part in described]
        self.content = Content(stored for stored, _ in described)
        self._sources: _Sources | None = None

    def tensors(self, state: State) -> list[torch.Tensor]:
        """The tensors to write, in file order."""
        return self.sources(state).tensors

    def sources(self, state: State) -> "_Sources":
        """The source tensors. They are looked up again only if the state's tensors have changed."""
        now = [state.tensors[part.name] for part in self._parts]
        if self._sources is None or not all(map(operator.is_, now, self._sources.of)):
            self._sources = _Sources(now, self._parts, self.content)
        return self._sources


class _Sources:
    """The tensors of a share and their places in the file."""

    def __init__(self, of: list[Tensor], parts: list[Part], content: Content) -> None:
        self.of = of
        self.tensors = [
            within(each.local[part.held], part.box, each.held.boxes[part.held])
            for each, part in zip(of, parts, strict=True)
        ]
        self.device = accelerator_of(self.tensors)
        # With device tensors, the optimizer's step does not wait on the host, so host tensors cannot be copied later.
        later = [
            each.stable and is_plain(tensor) and not self.device for each, tensor in zip(of, self.tensors, strict=True)
        ]
        self.immediate = [at for at, tensor in enumerate(self.tensors) if tensor.is_cpu and not later[at]]
        """The indices of host tensors that must be copied before training continues."""
        self.on_device = [at for at, tensor in enumerate(self.tensors) if not tensor.is_cpu]
        addresses = [tensor.data_ptr() if waits else 0 for tensor, waits in zip(self.tensors, later, strict=True)]
        rows = [(at, *place) for at, place in zip(addresses, content.places, strict=True)]
        self.rows = np.array(rows, np.uint64).reshape(len(rows), 3)
        """For each tensor: its address (0 if it is copied in another way), its offset in the data, and its size."""


def write(
    folder: str,
    place: dict[str, int],
    content: Content,
    tensors: Sequence[torch.Tensor],
    values: Iterable[tuple[Path, Any]],
    memory: Memory,
    commits: bool,
    prepare: Callable[[], Sequence[str]] = tuple,
) -> native.Save:
    """Copies the tensors and starts to write them. The save owns `memory` until it is done.

    `place` has step, run, rank and ranks. `values` are encoded. `prepare` is called once the copy is known to be
    valid, and returns the checkpoints to delete after the commit.
    """
    head = content.header(place, list(values))
    start = len(head.text)
    places = [(start + offset, size) for offset, size in content.places]
    file = memory.reserve(start + content.bytes, accelerator_of(tensors))
    file[:start] = torch.frombuffer(bytearray(head.text), dtype=torch.uint8)
    with torch.no_grad():
        pack(tensors, places, file)
    require_valid_state()  # a collective on a device may have failed while the copy waited for it
    return native.Save(
        folder,
        place,
        commits=commits,
        expired=prepare(),
        file=(file.data_ptr(), start + content.bytes, start),
        check_at=head.check_at,
        checksums_at=head.checksums_at,
        pieces=places,
        owner=file,
    )


def follow(
    place: dict[str, int],
    share: Share,
    state: State,
    values: Iterable[tuple[Path, Any]],
    memory: SharedFile,
    to: tuple[native.Link, int, int] | None = None,
) -> native.MemoryCopy | DeviceCopy:
    """Starts an in-memory checkpoint. Stable tensors must not change until it is written. `to` is as in
    `MemoryCopy`.
    """
    head = share.content.header(place, list(values))
    start = len(head.text)
    sources = share.sources(state)
    file = memory.reserve(start + share.content.bytes, sources.device)
    file[8:start] = torch.frombuffer(bytearray(head.text), dtype=torch.uint8)[8:]
    rows = sources.rows.copy()
    rows[:, 1] += start
    with torch.no_grad():
        pack(
            [sources.tensors[at] for at in sources.immediate],
            [(int(rows[at, 1]), int(rows[at, 2])) for at in sources.immediate],
            file,
        )

    def finish() -> native.MemoryCopy:
        require_valid_state()
        return native.MemoryCopy(
            memory.path,
            file=(file.data_ptr(), start + share.content.bytes, start),
            check_at=head.check_at,
            checksums_at=head.checksums_at,
            pieces=rows,
            owner=(file, sources),
            to=to,
        )

    if not sources.on_device:
        return finish()
    copies = [
        (sources.tensors[at], view_like(sources.tensors[at], file, int(rows[at, 1])), sources.of[at].stable)
        for at in sources.on_device
    ]
    return DeviceCopy(copies, finish)
