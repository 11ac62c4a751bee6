"""The assignment of parts, file headers and small values: pure functions, tested without ranks or files."""

import json
import math
from random import Random

import numpy as np
import pytest
import torch
from firefly.checkpoint.layout import (
    ITEM_BYTES,
    Box,
    CheckpointError,
    Content,
    Held,
    Stored,
    contiguous,
    merge,
    overlap,
    parse,
    parse_foreign,
    share,
)
from firefly.checkpoint.native import crc32c
from firefly.checkpoint.values import decode, encode


def cut(random, shape, parts):
    """`shape` cut into about that many boxes."""
    boxes = [Box((0,) * len(shape), shape)]
    while len(boxes) < parts:
        box = boxes.pop(random.randrange(len(boxes)))
        along = random.randrange(len(shape))
        at = random.randint(0, box.size[along])
        for start, length in ((0, at), (at, box.size[along] - at)):
            offset, size = list(box.offset), list(box.size)
            offset[along] += start
            size[along] = length
            boxes.append(Box(tuple(offset), tuple(size)))
    return [box for box in boxes if box.elements]


def elements(box, shape):
    """Which elements of the whole tensor a box has."""
    numbers = np.arange(math.prod(shape)).reshape(shape)
    return numbers[tuple(slice(at, at + size) for at, size in zip(box.offset, box.size, strict=True))]


def test_each_element_is_written_once_by_a_rank_that_has_it():
    for run in range(100):
        random = Random(run)
        ranks = random.randint(1, 6)
        holds = [{} for _ in range(ranks)]
        shapes = {}
        for number in range(random.randint(1, 8)):
            name = f"t{number}"
            shapes[name] = shape = tuple(random.randint(1, 600) for _ in range(random.randint(1, 2)))
            owned = [[] for _ in range(ranks)]
            for box in cut(random, shape, random.randint(1, 4)):
                for rank in random.sample(range(ranks), random.randint(1, ranks)):
                    owned[rank].append(box)
            for rank, boxes in enumerate(owned):
                if boxes:
                    holds[rank][name] = Held("float64", shape, tuple(boxes))
        written = {name: np.zeros(math.prod(shape), int) for name, shape in shapes.items()}
        for rank, parts in enumerate(share(holds)):
            for part in parts:
                held = holds[rank][part.name].boxes[part.held]
                assert contiguous(part.box, held) is not None
                assert overlap(part.box, held) == part.box
                written[part.name][elements(part.box, shapes[part.name])] += 1
        for name, times in written.items():
            assert (times == 1).all(), (run, name)


def test_replicas_write_equal_shares():
    tensors = {f"layer{n}": Held("float32", (1024, 700 + n), (Box((0, 0), (1024, 700 + n)),)) for n in range(20)}
    tensors |= {f"bias{n}": Held("float32", (700 + n,), (Box((0,), (700 + n,)),)) for n in range(20)}
    for ranks in (2, 3, 8):
        loads = [sum(part.box.elements for part in parts) for parts in share([tensors] * ranks)]
        assert max(loads) < 1.01 * min(loads)


def test_inconsistent_ranks_are_named():
    whole = Held("float32", (4,), (Box((0,), (4,)),))
    with pytest.raises(ValueError, match=r"w is float32\[5\] on rank 1 and float32\[4\] on rank 0"):
        share([{"w": whole}, {"w": Held("float32", (5,), (Box((0,), (5,)),))}])
    with pytest.raises(ValueError, match="w has 4 elements, but the ranks hold 2"):
        share([{"w": Held("float32", (4,), (Box((0,), (2,)),))}])
    with pytest.raises(ValueError, match="w has 4 elements, but the ranks hold 6"):
        share([{"w": whole}, {"w": Held("float32", (4,), (Box((0,), (2,)),))}])


def test_contiguous_parts():
    for run in range(2000):
        random = Random(run)
        shape = tuple(random.randint(1, 4) for _ in range(random.randint(1, 4)))
        whole, part = cut(random, shape, 2)[0], cut(random, shape, 4)[0]
        common = overlap(whole, part)
        both = set(elements(whole, shape).flat) & set(elements(part, shape).flat)
        assert both == (set(elements(common, shape).flat) if common else set())
        if common is None:
            continue
        places = [list(elements(whole, shape).flat).index(each) for each in elements(common, shape).flat]
        start = contiguous(common, whole)
        assert (start is not None) == (places == list(range(places[0], places[0] + len(places))))
        assert start is None or start == places[0]


PLACE = {"step": 7, "run": 2, "rank": 0, "ranks": 2}


def sealed(place=PLACE, parts=None, values=()):
    """A header with its checksum, and the bytes of the file."""
    parts = parts or [
        Stored(("m", "w"), "float32", (4, 2), Box((0, 0), (2, 2))),
        Stored(("m", 0), "bool", (), Box((), ())),
    ]
    content = Content(parts)
    text = content.header(place, values).text
    return seal(text), len(text) + content.bytes


def seal(text):
    at = text.index(b'"check":"') + len('"check":"')
    blank = text[:at] + b"0" * 8 + text[at + 8 :]
    return blank[:at] + b"%08x" % crc32c(blank) + blank[at + 8 :]


def test_headers_are_read_as_they_are_written():
    text, size = sealed(values=[(("epoch",), 3)])
    assert len(text) % 4096 == 0
    assert size == len(text) + 17
    index = parse("f", text[8:], size, crc32c)
    assert (index.step, index.run, index.rank, index.ranks) == (7, 2, 0, 2)
    assert index.values == {"epoch": (("epoch",), 3)}
    saved = index.tensors["m.w"]
    assert (saved.path, saved.dtype, saved.shape) == (("m", "w"), "float32", (4, 2))
    (place,) = saved.places
    assert (place.offset, place.bytes, place.box) == (len(text), 16, Box((0, 0), (2, 2)))
    # The rest of m.w is in the file of rank 1.
    rest = [Stored(("m", "w"), "float32", (4, 2), Box((2, 0), (2, 2)))]
    other, size = sealed({**PLACE, "rank": 1}, rest)
    whole = merge([index, parse("g", other[8:], size, crc32c)])
    assert [place.file for place in whole.tensors["m.w"].places] == ["f", "g"]


def test_golden_header():
    """Every later release must read this format."""
    text, _ = sealed(values=[(("epoch",), 3)])
    assert text.rstrip() == (
        b'\xf8\x0f\0\0\0\0\0\0{"__metadata__":{"check":"61ce97fd","crc32c":"0000000000000000",'
        b'"firefly":"{\\"version\\": 1, \\"step\\": 7, \\"run\\": 2, \\"rank\\": 0, \\"ranks\\": 2}",'
        b'"values":"[[[\\"epoch\\"],3]]",'
        b'"tensors":"{\\"m.w\\":[[\\"m\\",\\"w\\"],\\"float32\\",[4,2],[0,0],[2,2]],'
        b'\\"m.0\\":[[\\"m\\",0],\\"bool\\",[],[],[]]}"},'
        b'"m.w":{"dtype":"F32","shape":[2,2],"data_offsets":[0,16]},'
        b'"m.0":{"dtype":"BOOL","shape":[],"data_offsets":[16,17]}}'
    )


def test_a_changed_header_is_refused():
    text, size = sealed(values=[(("epoch",), 3)])
    random = Random(1)
    for _ in range(2000):
        changed = bytearray(text[8:])
        for _ in range(random.randint(1, 3)):
            changed[random.randrange(len(text.rstrip()) - 8)] ^= 1 << random.randrange(8)
        if changed == text[8:]:
            continue
        with pytest.raises(CheckpointError, match="f is damaged"):
            parse("f", bytes(changed), size, crc32c)
    for other in (size - 1, size + 1):
        with pytest.raises(CheckpointError, match="instead of"):
            parse("f", text[8:], other, crc32c)


def mutate(random, value):
    """A JSON value with one part replaced."""
    if isinstance(value, dict) and value and random.random() < 0.9:
        key = random.choice(list(value))
        return {**value, key: mutate(random, value[key])}
    if isinstance(value, list) and value and random.random() < 0.9:
        at = random.randrange(len(value))
        return [*value[:at], mutate(random, value[at]), *value[at + 1 :]]
    if isinstance(value, str) and value[:1] in ("{", "["):
        return json.dumps(mutate(random, json.loads(value)))
    return random.choice([None, -1, 0, 5, 1 << 70, 1.5, "", "x", "float32", [], [0], [[0]], {}, {"a": 1}, True])


def test_mutated_headers_are_rejected_or_valid():
    """With a valid checksum, parsing raises only CheckpointError and returns no offset outside the file."""
    text, size = sealed(values=[(("epoch",), 3)])
    refused = 0
    for run in range(5000):
        random = Random(run)
        content = mutate(random, json.loads(text[8:]))
        made = json.dumps(content, separators=(",", ":")).encode().ljust(len(text) - 8)
        if not made.startswith(b'{"__metadata__":{"check":"'):
            continue
        made = seal(len(made).to_bytes(8, "little") + made)[8:]
        try:
            index = parse("f", made, size, crc32c)
        except CheckpointError:
            refused += 1
            continue
        for saved in index.tensors.values():
            for place in saved.places:
                assert 8 <= place.offset <= place.offset + place.bytes <= size
                assert place.bytes == place.box.elements * ITEM_BYTES[saved.dtype]
    assert refused > 2000


def test_a_later_format_is_rejected():
    text, size = sealed()
    later = seal(text.replace(b'\\"version\\": 1', b'\\"version\\": 2'))
    with pytest.raises(CheckpointError, match="later release"):
        parse("f", later[8:], size, crc32c)


def test_foreign_files():
    text = b'{"__metadata__":{"format":"pt"},"w":{"dtype":"BF16","shape":[2],"data_offsets":[0,4]}}'
    index = parse_foreign("f", text, len(text) + 12)
    assert index.tensors["w"].dtype == "bfloat16"
    for wrong in (text[:-1], text.replace(b"4]", b"5]"), text.replace(b"BF16", b"Q9"), b"[]", b'{"w":3}'):
        with pytest.raises(CheckpointError, match="f is not a valid safetensors file"):
            parse_foreign("f", wrong, len(text) + 12)
    with pytest.raises(CheckpointError):
        parse_foreign("f", text, len(text) + 11)


def test_small_values_survive_encoding():
    values = {
        "plain": [1, 2.5, "x", None, True, 1 << 80, math.inf],
        "tuple": ((1, "a"), [b"\0\xff"]),
        "keys": {1: "a", (2, 3): {"$x": {4}}},
        "array": np.arange(6, dtype="u2").reshape(2, 3),
        "scalar": np.float32(1.5),
        "dtype": torch.bfloat16,
    }
    back = decode(json.loads(json.dumps(encode(values, ""))))
    assert repr(back) == repr(values)
    assert math.isnan(decode(encode(math.nan, "")))
    with pytest.raises(TypeError, match=r"state.here\[1\], which has type Random"):
        encode({"here": [0, Random()]}, "state")
    for wrong in ({"$x": 1}, {"$array": ["O", [1], ""]}, {"$dtype": "nn"}, {"$bytes": "%"}):
        with pytest.raises(ValueError, match="invalid value in a checkpoint"):
            decode(wrong)
