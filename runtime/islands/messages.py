"""Messages between the coordinator and member processes, and their wire format.

    4 bytes    length of the JSON part, big-endian
    JSON       [header, [[dtype name, shape], ...]]
    raw bytes  contents of each array, in C order

The format avoids pickle, so data read from a socket is never executed. Arrays may have
any numeric NumPy or `ml_dtypes` dtype, such as bfloat16 or int4.
"""

import json
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import ml_dtypes
import numpy as np

Array = np.ndarray[Any, Any]

# Message kind with which an idle member asks for work. The value is stored in event
# logs, so changing it would break the replay of existing runs.
READY = "sit"

MAX_HEADER_BYTES = 16 * 2**20
_LENGTH_DTYPE = ">u4"


@dataclass(frozen=True, slots=True)
class Message:
    """A JSON header with a payload of host arrays.

    Attributes:
        header: JSON-serializable fields. Tuples arrive as lists over a socket.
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
    layouts = [[array.dtype.name, array.shape] for array in arrays]
    header = json.dumps([message.header, layouts]).encode()
    length = np.array(len(header), _LENGTH_DTYPE).tobytes()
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

    def read_array(dtype_name: str, shape: Sequence[int]) -> Array:
        array = np.empty(shape, getattr(ml_dtypes, dtype_name, dtype_name))
        # NumPy raises TypeError for a byte view of an object array, so a peer cannot
        # inject pointers.
        buffer = _view_bytes(array)
        while buffer:
            wait_for_bytes()
            num_bytes = connection.recv_into(buffer)
            if not num_bytes:
                raise ConnectionError("connection closed by peer")
            buffer = buffer[num_bytes:]
        return array

    header_bytes = int(read_array(_LENGTH_DTYPE, ()))
    # Reject a corrupt length before allocating a buffer for it.
    if header_bytes > MAX_HEADER_BYTES:
        raise ConnectionError("malformed message")
    try:
        header, layouts = json.loads(read_array("uint8", [header_bytes]).tobytes())
        return Message(header, [read_array(dtype, shape) for dtype, shape in layouts])
    except (ValueError, TypeError) as error:
        raise ConnectionError("malformed message") from error


def _view_bytes(array: Array) -> memoryview:
    # View as uint8, because the buffer protocol does not support `ml_dtypes`.
    return array.reshape(-1).view(np.uint8).data
