"""Defines the messages between a coordinator and its members, and their wire format.

Each kind of message is a frozen subclass of `Message`, declared in a `protocol.py`. Its
fields travel as a JSON object, the *header*, which is followed by its arrays:

    4 bytes    length of the JSON part, big-endian
    JSON       [header, [[dtype name, shape], ...]]
    raw bytes  contents of each array, in C order

A connection delivers a `RawMessage`, and its receiver calls `to_typed` once. That
checks every field against its annotation, so later code can rely on the typed
attributes and never has to read the JSON.

The format avoids pickle, so data read from a socket is never executed. Arrays may have
any numeric NumPy or `ml_dtypes` dtype, such as bfloat16 or int4. The decoder trusts
nothing, since the peer may belong to another organization.
"""

import functools
import json
import math
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, Field, dataclass, field, fields, is_dataclass
from typing import Any, ClassVar, dataclass_transform

import ml_dtypes
import numpy as np

from diamond.runtime.base.storage.untrusted_json import MAX_COUNT, from_json, parse_json

Array = np.ndarray[Any, Any]
Layouts = list[tuple[str, tuple[int, ...]]]  # the dtype's name and shape of each array

MAX_HEADER_BYTES = 16 * 2**20
# A value of two or three bytes takes dozens in memory, so the bytes alone bound neither
# that nor the time that checking takes. This limits the result of `weigh_json`.
MAX_HEADER_WEIGHT = 2**21
MAX_HEADER_DEPTH = 32
MAX_DIMS = 32
MAX_ARRAY_ELEMENTS = 2**40
_LENGTH_BYTES = 4
_NUMPY_DTYPES = (
    *("bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
    *("float16", "float32", "float64", "complex64", "complex128"),
)
# The only dtypes that a peer may name. An object array would let it inject pointers.
DTYPES: dict[str, np.dtype[Any]] = {name: np.dtype(name) for name in _NUMPY_DTYPES} | {
    name: np.dtype(getattr(ml_dtypes, name))
    for name in ml_dtypes.__all__
    if name.startswith(("bfloat", "float", "int", "uint"))
}


class MalformedError(ValueError):
    """A peer sent bytes that are not a valid message.

    The error's text begins with "sent", so that the caller can put the sender's name
    first.
    """

    def __init__(self, problem: str) -> None:
        super().__init__(f"sent a malformed message: {problem}")


class FieldError(ValueError):
    """The field `name` of a peer's message is missing, or has a value of another type.

    The error's text begins with "sent", so that the caller can put the sender's name
    first. It does not quote the value, which comes from an untrusted peer.
    """

    def __init__(self, kind: str, name: str) -> None:
        super().__init__(f"sent `{kind}` with a wrong `{name}`")
        self.name = name


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Message:
    """The base of all kinds of message. Every subclass becomes a frozen dataclass.

    The header has the fields in the order of their declaration, by these rules:

    - A field whose default is None is left out as long as its value is None.
    - A field that is itself a dataclass contributes all its own fields.
    - An integer is declared as a `Count`, so that its range is checked.
    - A trailing underscore is dropped, so that a key may be a Python keyword.

    Attributes:
        kind: The name of the class on the wire and in logs.
        is_logged: Whether the event log records each such input of a coordinator.
        arrays: The payload, in the kinds that declare this field. It must not be
            modified after sending.

    Example:
        >>> class Greet(Message, kind="greet"):
        ...     times: Count
        ...     name: str | None = None
        >>> Greet(2).header
        {'kind': 'greet', 'times': 2}
    """

    kind: ClassVar[str]
    is_logged: ClassVar[bool] = True
    arrays: Sequence[Array] = ()

    def __init_subclass__(cls, kind: str = "") -> None:
        if kind:
            cls.kind = kind
        dataclass(frozen=True)(cls)

    @property
    def header(self) -> dict[str, Any]:
        """The kind and the fields, as they are encoded."""
        return {"kind": self.kind, **self.export_fields()}

    def export_fields(self) -> dict[str, Any]:
        """Returns the header without the kind."""
        values: dict[str, Any] = {}
        cls: type = type(self)
        for key, declared in _index_fields(cls).items():
            if is_dataclass(value := getattr(self, declared.name)):
                values |= {x.name: getattr(value, x.name) for x in fields(value)}
            elif value is not None or declared.default is not None:
                values[key] = value
        return values

    @property
    def layouts(self) -> Layouts:
        """The types and shapes of the arrays."""
        return [(_name_dtype(array.dtype), array.shape) for array in self.arrays]

    @property
    def num_bytes(self) -> int:
        """The total size of the arrays."""
        return sum(array.nbytes for array in self.arrays)


class RawMessage(Message):
    """A message as a connection delivers it, whose fields nobody has checked yet.

    Attributes:
        values: The header, which has a string under "kind". Tuples arrive as lists.
    """

    values: dict[str, Any]
    arrays: Sequence[Array] = ()

    @property
    def kind(self) -> str:  # type: ignore[override]
        """The kind that the sender claims."""
        return str(self.values["kind"])

    @property
    def header(self) -> dict[str, Any]:
        """The header as it has arrived."""
        return self.values


def index_kinds(*classes: type[Message]) -> dict[str, type[Message]]:
    """Returns `classes` by their kinds, which is the mapping that `to_typed` takes."""
    return {cls.kind: cls for cls in classes}


def to_typed(message: Message, kinds: Mapping[str, type[Message]]) -> Message:
    """Returns a raw message as an instance of the class that `kinds` has for it.

    A message that is not raw, such as one passed between threads, is returned as it is.
    A message of an unknown kind also stays raw, and its receiver then refuses it as
    unexpected. Keys that the class does not declare are ignored.

    Raises:
        FieldError: If a field without a default is missing, or a value does not have
            the declared type.
    """
    if not isinstance(message, RawMessage) or message.kind not in kinds:
        return message

    def read(key: str, hint: Any) -> Any:
        # A nested dataclass is always sent with all its fields, so a missing one is an
        # error even if it has a default.
        if is_dataclass(hint):
            return hint(*(read(x.name, x.type) for x in fields(hint)))  # type: ignore[operator]
        try:
            return from_json(message.values[key], hint)
        except KeyError, ValueError:
            raise FieldError(message.kind, key) from None

    cls: Any = kinds[message.kind]
    values = {
        declared.name: read(key, declared.type)
        for key, declared in _index_fields(cls).items()
        if key in message.values or declared.default is MISSING
    }
    if "arrays" in cls.__dataclass_fields__:
        values["arrays"] = message.arrays
    typed: Message = cls(**values)
    return typed


@functools.cache
def _name_dtype(dtype: np.dtype[Any]) -> str:
    """Returns `dtype.name`, which NumPy would put together anew for every message."""
    return dtype.name


@functools.cache
def _index_fields(kind: Any) -> dict[str, Field[Any]]:
    """Returns the fields of a class of message that go into the header, by key."""
    return {x.name.rstrip("_"): x for x in fields(kind) if x.name != "arrays"}


def is_count(value: object, limit: int = MAX_COUNT) -> bool:
    """Returns whether a JSON value is an integer from 0 to `limit`."""
    return type(value) is int and 0 <= value <= limit


def encode_message(message: Message) -> list[memoryview]:
    """Serializes a message into buffers, without copying C-contiguous arrays.

    Example:
        >>> sender, receiver = socket.socketpair()
        >>> message = RawMessage({"kind": "push"}, [np.arange(3)])
        >>> sender.sendall(b"".join(encode_message(message)))
        >>> receive_message(receiver)
        RawMessage(values={'kind': 'push'}, arrays=[array([0, 1, 2])])
    """
    arrays = [np.asarray(array, order="C") for array in message.arrays]
    # Only the name of a dtype is sent, and it does not tell the byte order. Arrays are
    # therefore converted to the machine's native order.
    arrays = [a if a.dtype.isnative else a.astype(a.dtype.name) for a in arrays]
    layouts = [[_name_dtype(array.dtype), array.shape] for array in arrays]
    header = json.dumps([message.header, layouts]).encode()
    length = len(header).to_bytes(_LENGTH_BYTES)
    return [memoryview(length + header), *map(_view_bytes, arrays)]


def receive_message(
    connection: socket.socket, wait_for_bytes: Callable[[], None] = lambda: None
) -> RawMessage:
    """Blocks until a complete message has been read.

    Args:
        connection: A blocking stream socket.
        wait_for_bytes: Called before every read. It can raise to implement a timeout.

    Raises:
        ConnectionError: If the peer has closed the connection or sent malformed data.
    """

    def read_into(buffer: memoryview) -> None:
        while buffer:
            wait_for_bytes()
            num_bytes = connection.recv_into(buffer)
            if not num_bytes:
                raise ConnectionError("connection closed by peer")
            buffer = buffer[num_bytes:]

    try:
        return decode_message(read_into, lambda header, layouts: None)
    except MalformedError as error:
        raise ConnectionError(f"the peer {error}") from error


def decode_message(
    read_into: Callable[[memoryview], object],
    check: Callable[[dict[str, Any], Layouts], None],
) -> RawMessage:
    """Reads one message from an untrusted source.

    Args:
        read_into: Fills a buffer with the next bytes, or raises.
        check: Sees the header and the layouts before any array is allocated, and
            raises to refuse them.

    Raises:
        MalformedError: If the bytes are not a valid message. The error does not quote
            them.

    Example:
        >>> import io
        >>> data = b"".join(encode_message(RawMessage({"kind": "push"}, [np.ones(2)])))
        >>> decode_message(io.BytesIO(data).readinto, print).arrays
        {'kind': 'push'} [('float64', (2,))]
        [array([1., 1.])]
    """
    header, layouts = decode_header(read_into)
    check(header, layouts)
    return RawMessage(header, [read_array(read_into, *layout) for layout in layouts])


def decode_header(
    read_into: Callable[[memoryview], object],
) -> tuple[dict[str, Any], Layouts]:
    """Reads what precedes the arrays of a message, or raises `MalformedError`."""
    length = read_array(read_into, "uint8", [_LENGTH_BYTES])
    if (header_bytes := int.from_bytes(length.tobytes())) > MAX_HEADER_BYTES:
        raise MalformedError(f"its header exceeds {MAX_HEADER_BYTES >> 20} MiB")
    return _parse_header(read_array(read_into, "uint8", [header_bytes]).tobytes())


def read_array(
    read_into: Callable[[memoryview], object], dtype_name: str, shape: Sequence[int]
) -> Array:
    """Reads one array of a message, or raises `MalformedError`."""
    array = np.empty(shape, DTYPES[dtype_name])
    read_into(_view_bytes(array))
    return check_booleans(array)


def check_booleans(array: Array) -> Array:
    """Returns a peer's array, or raises `MalformedError` for an invalid boolean."""
    # A boolean is stored in a byte. Compiled code has undefined results for a byte
    # other than 0 or 1, so such an array is refused.
    if array.dtype == bool and array.view(np.uint8).max(initial=0) > 1:
        raise MalformedError("a boolean is neither 0 nor 1")
    return array


def weigh_json(data: bytes) -> int:
    """Estimates the number of values without parsing, with more for those that nest.

    Example:
        >>> weigh_json(b"[1, 2, 3]"), weigh_json(b"[[], {}, []]")
        (5, 14)
    """
    return data.count(b",") + 3 * (data.count(b"[") + data.count(b"{"))


def _parse_header(data: bytes) -> tuple[dict[str, Any], Layouts]:
    if weigh_json(data) > MAX_HEADER_WEIGHT:
        raise MalformedError("its header has too many values")
    try:
        parsed = parse_json(data)
    except ValueError:
        raise MalformedError("its header is not JSON") from None
    match parsed:
        case [{"kind": str()} as header, list(layouts)]:
            _check_values(header)
            return header, [_parse_layout(layout) for layout in layouts]
    raise MalformedError("its header lacks a kind or a list of arrays")


def _check_values(header: dict[str, Any]) -> None:
    """Refuses a header that is nested too deeply or has a huge integer.

    Deep nesting would overflow the stack of code that walks the header recursively, and
    converting a huge integer to a float would raise `OverflowError`.
    """
    level: list[Any] = [header]
    for _ in range(MAX_HEADER_DEPTH):
        children: list[Any] = []
        for value in level:
            if isinstance(value, dict | list):
                children += value.values() if isinstance(value, dict) else value
            elif isinstance(value, int) and value.bit_length() > 64:
                raise MalformedError("an integer has more than 64 bits")
        if not (level := children):
            return
    raise MalformedError(f"its header has more than {MAX_HEADER_DEPTH} levels")


def _parse_layout(layout: Any) -> tuple[str, tuple[int, ...]]:
    match layout:
        case [str(dtype_name), list(shape)] if dtype_name in DTYPES:
            if (
                len(shape) > MAX_DIMS
                or not all(type(size) is int and size >= 0 for size in shape)
                # A dim of 0 would make the product 0 and hide huge other dims, which
                # NumPy refuses even in an empty array. It therefore counts as 1.
                or math.prod(max(size, 1) for size in shape) > MAX_ARRAY_ELEMENTS
            ):
                raise MalformedError("an array has an impossible shape")
            return dtype_name, tuple(shape)
    raise MalformedError("an array lacks a numeric dtype or a shape")


def _view_bytes(array: Array) -> memoryview:
    # View as uint8, because the buffer protocol does not support `ml_dtypes`.
    return array.reshape(-1).view(np.uint8).data
