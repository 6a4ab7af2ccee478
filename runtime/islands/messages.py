"""Messages between members and the table: a line of JSON, then arrays as they are.

Nothing that is read from a socket here is ever run or unpickled.
"""

import json
import socket
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import ml_dtypes
import numpy as np

Array = np.ndarray[Any, Any]

MAX_HEADER_BYTES = 16 * 2**20  # bytes
_LENGTH = struct.Struct("!I")


@dataclass(frozen=True, slots=True)
class Message:
    """A message.

    Attributes:
        head: JSON: what is said.
        arrays: What is carried.
    """

    header: dict[str, Any]
    arrays: Sequence[Array] = field(default=())


def encode(message: Message) -> list[memoryview]:
    """Returns the bytes of a message in parts, without a copy of contiguous arrays.

    Example:
        >>> a, b = socket.socketpair()
        >>> a.sendall(b"".join(encode(Message({"kind": "meet"}, [np.arange(3)]))))
        >>> receive(b)
        Message(header={'kind': 'meet'}, arrays=[array([0, 1, 2])])
    """
    arrays = [np.asarray(array, order="C") for array in message.arrays]
    shapes = [[array.dtype.name, array.shape] for array in arrays]
    header = json.dumps([message.header, shapes]).encode()
    return [memoryview(_LENGTH.pack(len(header)) + header), *map(_view_bytes, arrays)]


def receive(
    connection: socket.socket, wait: Callable[[], None] = lambda: None
) -> Message:
    """Waits for a message.

    Args:
        connection: The connection.
        wait: Is called before each read, and may raise if no bytes come.

    Raises:
        ConnectionError: If the other side is gone, or sends what is no message.
    """

    def fill(buffer: memoryview) -> memoryview:
        rest = buffer
        while rest:
            wait()
            num_bytes = connection.recv_into(rest)
            if not num_bytes:
                raise ConnectionError("the other side is gone")
            rest = rest[num_bytes:]
        return buffer

    [size] = _LENGTH.unpack(fill(memoryview(bytearray(_LENGTH.size))))
    if size > MAX_HEADER_BYTES:
        raise ConnectionError("this is no message")
    try:
        header, shapes = json.loads(bytes(fill(memoryview(bytearray(size)))))
        arrays = [
            np.empty(shape, getattr(ml_dtypes, name, name)) for name, shape in shapes
        ]
        for array in arrays:
            fill(_view_bytes(array))  # which NumPy refuses for arrays of objects
    except (ValueError, TypeError) as error:
        raise ConnectionError("this is no message") from error
    return Message(header, arrays)


def _view_bytes(array: Array) -> memoryview:
    return array.reshape(-1).view(np.uint8).data
