"""Messages between the coordinator and member processes, and their wire format.

    4 bytes    length of the JSON part, big-endian
    JSON       [header, [[dtype name, shape], ...]]
    raw bytes  contents of each array, in C order

The format avoids pickle, so data read from a socket is never executed. Arrays may have
any numeric NumPy or `ml_dtypes` dtype, such as bfloat16 or int4. The decoder trusts
nothing, since the peer may belong to another organization.
"""

import json
import math
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import ml_dtypes
import numpy as np

from diamond.runtime.storage.untrusted_json import parse_json

Array = np.ndarray[Any, Any]
Layouts = list[tuple[str, tuple[int, ...]]]  # the dtype's name and shape of each array

# Message kind with which an idle member asks for work. The value is stored in event
# logs, so changing it would break the replay of existing runs.
READY = "sit"
# Reports of held-out metrics, and of a NaN or infinity from which the run can recover.
MEASURED, NON_FINITE = "measured", "non_finite"

MAX_HEADER_BYTES = 16 * 2**20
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
    """Bytes that are no message. The text follows the sender's name."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"sent a malformed message: {problem}")


@dataclass(frozen=True, slots=True)
class Message:
    """A JSON header with a payload of host arrays.

    Attributes:
        header: JSON-serializable fields, among them a string `kind`. Tuples arrive as
            lists over a socket.
        arrays: The payload. It must not be modified after sending.
    """

    header: dict[str, Any]
    arrays: Sequence[Array] = ()

    @property
    def kind(self) -> str:
        """The message type, on which receivers dispatch."""
        return str(self.header["kind"])


def encode_message(message: Message) -> list[memoryview]:
    """Serializes a message into buffers, without copying C-contiguous arrays.

    Example:
        >>> sender, receiver = socket.socketpair()
        >>> message = Message({"kind": "push"}, [np.arange(3)])
        >>> sender.sendall(b"".join(encode_message(message)))
        >>> receive_message(receiver)
        Message(header={'kind': 'push'}, arrays=[array([0, 1, 2])])
    """
    arrays = [np.asarray(array, order="C") for array in message.arrays]
    # A dtype's name does not tell its byte order.
    arrays = [a if a.dtype.isnative else a.astype(a.dtype.name) for a in arrays]
    layouts = [[array.dtype.name, array.shape] for array in arrays]
    header = json.dumps([message.header, layouts]).encode()
    length = len(header).to_bytes(_LENGTH_BYTES)
    return [memoryview(length + header), *map(_view_bytes, arrays)]


def receive_message(
    connection: socket.socket, wait_for_bytes: Callable[[], None] = lambda: None
) -> Message:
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
) -> Message:
    """Reads one message from an untrusted source.

    Args:
        read_into: Fills a buffer with the next bytes, or raises.
        check: Sees the header and the layouts before any array is allocated, and
            raises to refuse them.

    Raises:
        MalformedError: If the bytes are no message. It quotes none of them.

    Example:
        >>> import io
        >>> data = b"".join(encode_message(Message({"kind": "push"}, [np.ones(2)])))
        >>> decode_message(io.BytesIO(data).readinto, print).arrays
        {'kind': 'push'} [('float64', (2,))]
        [array([1., 1.])]
    """

    def read_array(dtype_name: str, shape: Sequence[int]) -> Array:
        array = np.empty(shape, DTYPES[dtype_name])
        read_into(_view_bytes(array))
        # Compiled code may compute anything from a boolean that is neither 0 nor 1.
        if dtype_name == "bool" and array.view(np.uint8).max(initial=0) > 1:
            raise MalformedError("a boolean is neither 0 nor 1")
        return array

    header_bytes = int.from_bytes(read_array("uint8", [_LENGTH_BYTES]).tobytes())
    if header_bytes > MAX_HEADER_BYTES:
        raise MalformedError(f"its header exceeds {MAX_HEADER_BYTES >> 20} MiB")
    header, layouts = _parse_header(read_array("uint8", [header_bytes]).tobytes())
    check(header, layouts)
    return Message(header, [read_array(dtype, shape) for dtype, shape in layouts])


def _parse_header(data: bytes) -> tuple[dict[str, Any], Layouts]:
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
    """Refuses what would overflow the stack or a float in code that uses the header."""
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
                # NumPy refuses huge dims even beside a zero.
                or math.prod(max(size, 1) for size in shape) > MAX_ARRAY_ELEMENTS
            ):
                raise MalformedError("an array has an impossible shape")
            return dtype_name, tuple(shape)
    raise MalformedError("an array lacks a numeric dtype or a shape")


def _view_bytes(array: Array) -> memoryview:
    # View as uint8, because the buffer protocol does not support `ml_dtypes`.
    return array.reshape(-1).view(np.uint8).data
