"""Messages between members and the table: a line of JSON, then arrays as they are.

Nothing that is received is ever run or unpickled.
"""

import json
import math
import socket
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import ml_dtypes
import numpy as np

Array = np.ndarray[Any, Any]

MAX_HEAD, MAX_HELLO = 16 * 2**20, 1024  # bytes
_LENGTH = struct.Struct("!I")


@dataclass(frozen=True, slots=True)
class Message:
    """A message.

    Attributes:
        head: JSON: what is said.
        arrays: What is carried.
    """

    head: dict[str, Any]
    arrays: Sequence[Array] = field(default=())


def send(connection: socket.socket, message: Message) -> None:
    """Sends a message.

    Example:
        >>> a, b = socket.socketpair()
        >>> send(a, Message({"do": "meet"}, [np.arange(3)]))
        >>> receive(b)
        Message(head={'do': 'meet'}, arrays=[array([0, 1, 2])])
    """
    arrays = [np.asarray(array, order="C") for array in message.arrays]
    shapes = [[array.dtype.name, array.shape] for array in arrays]
    head = json.dumps([message.head, shapes]).encode()
    connection.sendall(_LENGTH.pack(len(head)) + head)
    for array in arrays:
        if array.nbytes:
            connection.sendall(array.reshape(-1).view(np.uint8).data)


def receive(
    connection: socket.socket,
    listen: Callable[[], object] = lambda: None,
    *,
    has_arrays: bool = True,
) -> Message:
    """Waits for a message.

    Args:
        connection: The connection.
        listen: Is called whenever a part of a message comes.
        has_arrays: Whether it may have some; from strangers it may not.

    Raises:
        ConnectionError: If the other side is gone, or speaks another language.
    """
    [size] = _LENGTH.unpack(_read(connection, _LENGTH.size, listen))
    if size > (MAX_HEAD if has_arrays else MAX_HELLO):
        raise ConnectionError("this is no member of a run")
    try:
        head, shapes = json.loads(_read(connection, size, listen))
        if shapes and not has_arrays:
            raise ValueError(shapes)
        arrays = [_make_empty(name, shape) for name, shape in shapes]
    except (ValueError, TypeError) as error:
        raise ConnectionError("this is no member of a run") from error
    for array in arrays:
        if array.nbytes:
            part = memoryview(array.reshape(-1).view(np.uint8).data)
            _read_into(connection, part, listen)
    return Message(head, arrays)


def _make_empty(name: str, shape: Sequence[int]) -> Array:
    dtype = np.dtype(getattr(ml_dtypes, name, name))
    if dtype.hasobject or math.prod(shape) < 0:
        raise ValueError(name)
    return np.empty(shape, dtype)


def _read(connection: socket.socket, size: int, listen: Callable[[], object]) -> bytes:
    buffer = bytearray(size)
    _read_into(connection, memoryview(buffer), listen)
    return bytes(buffer)


def _read_into(
    connection: socket.socket, buffer: memoryview, listen: Callable[[], object]
) -> None:
    while buffer:
        listen()
        num_bytes = connection.recv_into(buffer)
        if not num_bytes:
            raise ConnectionError("the other side is gone")
        buffer = buffer[num_bytes:]
