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
    WriteItemType,
)
from torch.futures import Future

from .._paths import local_path
from . import native
from .layout import Box, CheckpointError, Content, Index, Path, Place, Stored, name_of
from .memory import Memory
from .reading import read_index, read_places, within
from .values import decode
from .writing import file_order, write

__all__ = ["StorageReader", "StorageWriter"]


class StorageWriter(storage.StorageWriter):
    """Writes a checkpoint of `step` to the directory `folder`, and retains the latest `keep` checkpoints."""

    def __init__(self, folder: str | os.PathLike[str], step: int, keep: int = 3) -> None:
        self.folder, self.step, self.keep = os.path.abspath(local_path(folder)), step, keep
        self._memory = Memory()
        self._place: dict[str, int] = {}

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id is not None:
            self.folder = os.path.abspath(local_path(checkpoint_id))

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise ValueError("cannot save: an atomic commit needs collectives; remove use_collectives=False")

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        run = native.begin(self.folder)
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
        save = write(
            self.folder, plan.storage_data, content, tensors, values, self._memory, commits=False, keep=self.keep
        )
        try:
            save.wait(committed=False)
        finally:
            save.close()
        future: Future[list[storage.WriteResult]] = Future()
        future.set_result(results)
        return future

    def finish(self, metadata: Metadata, results: list[list[storage.WriteResult]]) -> None:
        native.commit(self.folder, self._place["run"], self.step, self._place["ranks"], self.keep)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return "://" not in os.fspath(checkpoint_id)


class StorageReader(storage.StorageReader):
    """Reads the latest checkpoint in the directory `folder`, or that of `step`. It also reads those of
    `Checkpoints`.
    """

    def __init__(self, folder: str | os.PathLike[str], step: int | None = None) -> None:
        self.folder, self.step = os.path.abspath(local_path(folder)), step
        self._index: Index | None = None
        self._values: dict[str, Any] = {}
        self._lock: io.FileIO | None = None

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id is not None:
            self.folder = os.path.abspath(local_path(checkpoint_id))

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        found = native.find(self.folder, self.step)
        if found is None:
            raise CheckpointError(
                f"{self.folder} has no checkpoint" + ("" if self.step is None else f" of step {self.step}")
            )
        # The open lock protects the checkpoint from deletion.
        self._lock = None if found.lock is None else io.FileIO(found.lock)
        self._index = index = read_index(found.path)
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
                described[name], paths[name], self._values[name] = BytesStorageMetadata(), path, each
        return Metadata(described, planner_data=paths)

    def set_up_storage_reader(self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        pass

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return plan

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        assert self._index is not None
        wanted = [item.storage_index for item in plan.items if item.type != LoadItemType.BYTE_IO]
        places = [(each.fqn, _place_of(self._index.tensors[each.fqn].places, each)) for each in wanted]
        contents = zip(places, read_places(self._index, places), strict=True)
        for item in plan.items:
            name = item.storage_index.fqn
            if item.type == LoadItemType.BYTE_IO:
                pickled = io.BytesIO()
                torch.save(self._values[name], pickled)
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
        future: Future[None] = Future()
        future.set_result(None)
        return future

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return "://" not in os.fspath(checkpoint_id)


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
