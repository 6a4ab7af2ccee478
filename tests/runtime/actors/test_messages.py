"""The decoder gives a message or `MalformedError`, whatever the bytes."""

import collections
import io
import json
import math
import random

import numpy as np
import pytest

from diamond.runtime.actors.messages import (
    DTYPES,
    MAX_HEADER_WEIGHT,
    MalformedError,
    RawMessage,
    decode_message,
    encode_message,
    weigh_json,
)
from diamond.runtime.extensions.tables.rows.layout import MAX_CLASSES
from diamond.runtime.extensions.tables.rows.stats import MAX_CODES


class TooLargeError(Exception):
    pass


def decode(data):
    source = io.BytesIO(data)

    def read_into(buffer):
        if source.readinto(buffer) < len(buffer):
            raise EOFError

    def check(header, layouts):
        if sum(math.prod(shape) for _, shape in layouts) > 1000:
            raise TooLargeError

    return decode_message(read_into, check)


def frame(header, payload=bytes(64)):
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    return len(text).to_bytes(4) + text + payload


def with_array(dtype, shape):
    return [{"kind": "a"}, [[dtype, shape]]]


def test_every_numeric_dtype_keeps_its_values():
    assert {"bfloat16", "int4", "float8_e4m3fn", "bool"} < set(DTYPES)
    arrays = [np.ones((2, 1), dtype) for dtype in DTYPES.values()]
    arrays.append(np.array([1.5, 2], ">f4"))  # as read from another machine's file
    decoded = decode(b"".join(encode_message(RawMessage({"kind": "a"}, arrays))))
    for array, sent in zip(decoded.arrays, arrays, strict=True):
        assert (array.dtype.name, array.tolist()) == (sent.dtype.name, sent.tolist())


MALFORMED = {
    "long header": (b"\xff" * 4, "exceeds 16 MiB"),
    "no UTF-8": (frame(b'"\xff"'), "not JSON"),
    "endless nesting": (frame(b"[" * 10**5), "not JSON"),
    **{
        f"many of {value}": (
            frame(b'[{"kind":"a","b":[%s0]}, []]' % (value * count)),
            "too many values",
        )
        for value, count in [(b"[],", 2**19), (b"{},", 2**19), (b"0,", 2**21)]
    },
    "nesting": (
        frame(b'[{"kind":"a","b":%s}, []]' % (b"[" * 40 + b"]" * 40)),
        "32 lev",
    ),
    "huge integer": (frame([{"kind": "a", "b": [10**400]}, []]), "64 bits"),
    "no kind": (frame([{}, []]), "lacks a kind"),
    "kind no text": (frame([{"kind": ["a"]}, []]), "lacks a kind"),
    "header no dict": (frame([["kind"], []]), "lacks a kind"),
    "boolean": (frame(with_array("bool", []), b"\x02"), "neither 0 nor 1"),
    **{
        f"dtype {dtype}": (frame(with_array(dtype, [1])), "numeric dtype")
        for dtype in ("object", "U4", "V8", "i4,i4", "finfo", "datetime64", 4, [])
    },
    **{
        f"shape {shape}"[:24]: (frame(with_array("int8", shape)), "impossible shape")
        for shape in ([-1], [1.0], [True], [[1]], [1] * 33, [0, 2**62, 4], [2**70])
    },
}


@pytest.mark.parametrize("name", MALFORMED)
def test_what_is_no_message_is_refused(name):
    data, problem = MALFORMED[name]
    with pytest.raises(MalformedError, match=problem):
        decode(data)


def test_a_header_has_room_for_the_largest_column_and_target():
    values = [f"c{x}" for x in range(MAX_CODES)]
    scan = {"kind": "scan", "value": [values, [[x, 1] for x in values[:MAX_CLASSES]]]}
    assert weigh_json(json.dumps(scan).encode()) < MAX_HEADER_WEIGHT


def test_the_check_comes_before_any_array():
    with pytest.raises(TooLargeError):
        decode(frame(with_array("complex128", [2**40])))


def test_a_fuzz_finds_no_other_outcome():
    rng = random.Random(0)
    atoms = [
        None,
        True,
        -1,
        0,
        1,
        3,
        999,
        2**20,
        2**31,
        2**63,
        10**30,
        0.5,
        math.nan,
        "",
        "\ud800",
    ]
    atoms += ["kind", "object", "bool", "int4", "float32", [], {}, {"kind": "a"}]

    def mutate_value(value):
        if rng.random() < 0.08:
            return rng.choice(atoms)
        if isinstance(value, dict):
            return {key: mutate_value(each) for key, each in value.items()}
        if isinstance(value, list):
            copies = (rng.choices((0, 1, 2), (1, 30, 1))[0] * [each] for each in value)
            return [mutate_value(each) for copy in copies for each in copy]
        return value

    def mutate_bytes(data):
        start = rng.randrange(len(data))
        noise = rng.randbytes(rng.randrange(3))
        return data[:start] + noise + data[start + rng.randrange(3) :]

    layouts = [["float32", [2, 3]], ["bool", []], ["bfloat16", [0, 4]]]
    valid = [{"kind": "a", "losses": [0.5, {"b": 1}]}, layouts]
    outcomes = collections.Counter()
    for index in range(6000):
        data = frame(mutate_value(valid)) if index % 2 else mutate_bytes(frame(valid))
        try:
            message = decode(data)
        except (MalformedError, TooLargeError, EOFError) as error:
            outcomes[type(error)] += 1
        else:
            assert type(message.header["kind"]) is str
            assert all(array.dtype.name in DTYPES for array in message.arrays)
            outcomes[RawMessage] += 1
    assert len(outcomes) == 4
    assert min(outcomes.values()) >= 10
