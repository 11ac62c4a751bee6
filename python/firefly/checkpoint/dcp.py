"""Storage classes that let torch.distributed.checkpoint write and read Firefly's checkpoints.

dcp.save(state, storage_writer=StorageWriter(folder, step))     # was: checkpoint_id=f"{folder}/{step}"
dcp.load(state, storage_reader=StorageReader(folder))           # the latest
"""

import base64
import io
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint import storage
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import (
    LoadItemType,
    LoadPlan,
    LoadPlanner,
    SavePlan,
    SavePlanner,
    WriteItem,
    WriteItemType,
)
from torch.futures import Future

from .._paths import local_path
from . import native
from .checksums import checksum
from .layout import Box, CheckpointError, Content, Path, Place, Stored, name_of
from .memory import Memory
from .per_rank import RankView, is_incidental, is_similar
from .reading import read_index, read_places, within
from .retention import Retention, mark_loaded
from .values import decode, encode
from .writing import file_order, write

__all__ = ["StorageReader", "StorageWriter"]


class StorageWriter(storage.StorageWriter):
    """Writes a checkpoint of `step` to the directory `folder`. `keep` and `keep_every` are as in `Checkpoints`."""

    def __init__(
        self, folder: str | os.PathLike[str], step: int, keep: int = 3, *, keep_every: int | None = None
    ) -> None:
        self.folder, self.step, self.keep = os.path.abspath(local_path(folder)), step, keep
        self._keep_every = keep_every
        self._items: list[WriteItem] = []
        self._expired: list[str] = []
        self._memory = Memory()
        self._place: dict[str, int] = {}

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id is not None:
            self.folder = os.path.abspath(local_path(checkpoint_id))

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise ValueError("cannot save: an atomic commit needs collectives; remove use_collectives=False")

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        # The global plan will drop all but one of the replicas.
        self._items = plan.items
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        retention = Retention(self.folder, self.keep, self._keep_every)
        run = retention.begin(self.step)
        self._expired = retention.add(run, self.step)
        places = [{"step": self.step, "run": run, "rank": rank, "ranks": len(plans)} for rank in range(len(plans))]
        self._place = places[0]
        return [replace(plan, storage_data=place) for plan, place in zip(plans, places, strict=True)]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[storage.WriteResult]]:
        paths: Mapping[str, Path] = plan.planner_data or {}
        pieces: list[tuple[Stored, torch.Tensor]] = []
        values, results = [], []
        for item in plan.items:
            path = tuple(paths.get(item.index.fqn, (item.index.fqn,)))
            data = planner.resolve_data(item)
            if item.type == WriteItemType.BYTE_IO:
                assert isinstance(data, io.BytesIO)
                values.append((path, {"$pickle": base64.b64encode(data.getbuffer()).decode()}))
                results.append(storage.WriteResult(item.index, data.getbuffer().nbytes, None))
            else:
                assert isinstance(data, torch.Tensor) and item.tensor_data is not None
                chunk = item.tensor_data.chunk
                box = Box(tuple(chunk.offsets), tuple(chunk.sizes))
                dtype = str(data.dtype).removeprefix("torch.")
                pieces.append((Stored(path, dtype, tuple(item.tensor_data.size), box), data.detach()))
                results.append(storage.WriteResult(item.index, data.nbytes, None))
        pieces.sort(key=lambda piece: file_order(piece[0]))
        content, tensors = Content(stored for stored, _ in pieces), [tensor for _, tensor in pieces]
        save = write(self.folder, plan.storage_data, content, tensors, values, self._memory, commits=False)
        try:
            save.wait(committed=False)
        finally:
            save.close()
        if plan.storage_data["ranks"] > 1:
            results.append(storage.WriteResult(MetadataIndex(""), 0, _summaries(self._items, planner, self._memory)))
        future: Future[list[storage.WriteResult]] = Future()
        future.set_result(results)
        return future

    def finish(self, metadata: Metadata, results: list[list[storage.WriteResult]]) -> None:
        first: dict[MetadataIndex, tuple[int, Any]] = {}
        for rank, written in enumerate(results if len(results) > 1 else ()):
            for index, summary in written[-1].storage_data.items():
                other, expected = first.setdefault(index, (rank, summary))
                if not is_similar(index.fqn, expected, summary):
                    raise CheckpointError(
                        f"cannot save: {index.fqn} differs between ranks {other} and {rank}, but "
                        "torch.distributed.checkpoint keeps only one copy. Put the rank into its key, make it a "
                        "DTensor, or save with firefly.checkpoint.Checkpoints"
                    )
        run = self._place["run"]
        native.commit(self.folder, run, self.step, self._place["ranks"], self._expired)
        # Each save has a new writer, and the next one continues this run.
        mark_loaded(self.folder, f"step-{self.step}.{run}")

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return "://" not in os.fspath(checkpoint_id)


class StorageReader(storage.StorageReader):
    """Reads the latest checkpoint in the directory `folder`, or that of `step`. It also reads those of
    `Checkpoints`.
    """

    def __init__(self, folder: str | os.PathLike[str], step: int | None = None) -> None:
        self.folder, self.step = os.path.abspath(local_path(folder)), step
        self._view: RankView | None = None
        self._found: native.Found | None = None
        self._values: dict[str, tuple[str, Any]] = {}
        self._lock: io.FileIO | None = None

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id is not None:
            self.folder = os.path.abspath(local_path(checkpoint_id))

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        return self._open(self.step)

    def _open(self, step: int | None) -> Metadata:
        self._found = found = native.find(self.folder, step)
        if found is None:
            raise CheckpointError(f"{self.folder} has no checkpoint" + ("" if step is None else f" of step {step}"))
        # The open lock protects the checkpoint from deletion.
        self._lock = None if found.lock is None else io.FileIO(found.lock)
        rank, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        self._view = RankView.of(read_index(found.path), rank, ranks)
        index = self._view.index
        described: dict[str, TensorStorageMetadata | BytesStorageMetadata] = {}
        paths: dict[str, Path] = {}
        for name, saved in index.tensors.items():
            properties = TensorProperties(dtype=getattr(torch, saved.dtype))
            chunks = [
                ChunkStorageMetadata(torch.Size(place.box.offset), torch.Size(place.box.size)) for place in saved.places
            ]
            described[name] = TensorStorageMetadata(properties, torch.Size(saved.shape), chunks)
            paths[name] = saved.path
        for top, value in index.values.values():
            for path, each in _leaves(top, decode(value)):
                name = name_of(path)
                described[name], paths[name], self._values[name] = BytesStorageMetadata(), path, (name_of(top), each)
        return Metadata(described, planner_data=paths)

    def set_up_storage_reader(self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        pass

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        assert self._view is not None and self._found is not None
        names = {item.storage_index.fqn for item in plan.items}
        self._view.check(self._found.path, {self._values[name][0] if name in self._values else name for name in names})
        return replace(plan, storage_data=(self._found.run, self._found.step))

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        # Each rank has looked for the latest checkpoint itself, and a running job may have saved one meanwhile.
        _, step = max(plan.storage_data for plan in plans)
        return [replace(plan, storage_data=step) for plan in plans]

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        assert self._found is not None
        if self._found.step != plan.storage_data:
            self._open(plan.storage_data)
        assert self._view is not None
        index = self._view.index
        wanted = [item.storage_index for item in plan.items if item.type != LoadItemType.BYTE_IO]
        places = [(each.fqn, _place_of(index.tensors[each.fqn].places, each)) for each in wanted]
        contents = zip(places, read_places(index, places), strict=True)
        for item in plan.items:
            name = item.storage_index.fqn
            if item.type == LoadItemType.BYTE_IO:
                pickled = io.BytesIO()
                torch.save(self._values[name][1], pickled)
                pickled.seek(0)
                planner.load_bytes(item, pickled)
                continue
            (_, place), stored = next(contents)
            offset = tuple(at + start for at, start in zip(place.box.offset, item.storage_offsets, strict=True))
            content = within(stored, Box(offset, tuple(item.lengths)), place.box)
            target = planner.resolve_tensor(item).detach()
            target.copy_(content)
            planner.commit_tensor(item, target)
        self._lock = None
        mark_loaded(self.folder, self._found.path)
        future: Future[None] = Future()
        future.set_result(None)
        return future

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return "://" not in os.fspath(checkpoint_id)


def _summaries(items: list[WriteItem], planner: SavePlanner, memory: Memory) -> dict[MetadataIndex, Any]:
    """The encoded values and the tensors' checksums, by which the coordinator compares the ranks' replicas."""
    summaries = {}
    for item in items:
        data = planner.resolve_data(item)
        if isinstance(data, torch.Tensor):
            summaries[item.index] = None if is_incidental(item.index.fqn, data) else checksum([data], memory)
            continue
        try:
            summaries[item.index] = encode(planner.lookup_object(item.index), item.index.fqn)  # type: ignore[attr-defined]
        except (AttributeError, TypeError):  # another planner, or a type that only pickle supports
            summaries[item.index] = native.crc32c(data.getvalue())
    return summaries


def _leaves(path: Path, value: Any) -> Iterator[tuple[Path, Any]]:
    """The items of nested dicts, which torch.distributed.checkpoint saves separately."""
    if isinstance(value, Mapping) and value:
        for key, each in value.items():
            yield from _leaves((*path, str(key)), each)
    else:
        yield path, value


def _place_of(places: list[Place], index: MetadataIndex) -> Place:
    offset = tuple(index.offset or ())
    return next(place for place in places if place.box.offset == offset)
