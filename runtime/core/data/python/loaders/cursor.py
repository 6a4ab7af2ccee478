"""Reads a loader epoch after epoch, and takes it back to an earlier position.

A loader's *items* are what it yields, either batches or examples. The libraries keep
the state in different places:

    Grain           `get_state` and `set_state` of the iterator
    Hugging Face    `state_dict` and `load_state_dict` of the dataset
    torchdata       the same methods of the loader

A state that is given to a dataset or a loader takes effect with its next iterator.
"""

import contextlib
import copy
import json
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from diamond.runtime.core.data.python.loaders.states import decode_state, encode_state
from diamond.runtime.core.data.python.user_rows import is_map_style

_METHODS = ("state_dict", "load_state_dict"), ("get_state", "set_state")
_END = object()


class Position(NamedTuple):
    """Where a loader is. Checkpoints store these fields, so they must not change.

    Attributes:
        epoch: The number of times that the loader has ended.
        num_items: The number of items that it has yielded since.
        state: Its encoded state after those.
        epoch_state: Its encoded state before the first of them.
    """

    epoch: int
    num_items: int
    state: str
    epoch_state: str

    def rewind(self) -> "Position":
        """Returns the position at the beginning of this epoch."""
        return self._replace(num_items=0, state=self.epoch_state)


@dataclass
class _Usage:
    """Where a loader was when Diamond first got it, and who has moved it last."""

    origin: Position
    reader: object = None


# A program may make several datasets of one loader, as when a notebook's cell is run
# again. All must begin at the same position, so it is kept here by the loader's `id`.
_USAGES: dict[int, _Usage] = {}


class Cursor:
    """Reads a loader's items without end. Call `move_to` first, unless `is_in_place`.

    Attributes:
        epoch: The number of times that the loader has ended.

    Raises:
        ValueError: If the loader has no state.
    """

    def __init__(self, loader: Any) -> None:
        self._loader, self._token = loader, object()
        self._iterator: Any = None
        if id(loader) in _USAGES:
            self._usage = _USAGES[id(loader)]
            return
        self._begin_epoch(0)
        self._usage = _Usage(self.tell(), self._token)
        with contextlib.suppress(TypeError):  # A class with slots may allow none.
            weakref.finalize(loader, _USAGES.pop, id(loader))
            _USAGES[id(loader)] = self._usage

    @property
    def origin(self) -> Position:
        """The position from which every run reads the loader."""
        return self._usage.origin

    @property
    def is_in_place(self) -> bool:
        """Whether the loader is where this cursor has left it."""
        return self._usage.reader is self._token

    def copy(self) -> "Cursor":
        """Returns another cursor for the same loader, which is not yet in place."""
        self._iterator = None  # This ends any workers that it has started.
        other = copy.copy(self)
        other._token = object()
        return other

    def tell(self) -> Position:
        """Returns the position after the last item."""
        state = self._get_state() if self._num_items else self._epoch_state
        return Position(self.epoch, self._num_items, state, self._epoch_state)

    def move_to(self, position: Position) -> None:
        """Gives the loader an earlier state, which it may not restore exactly."""
        self._usage.reader = self._token
        self.epoch, self._num_items, state, self._epoch_state = position
        self._load(state)

    def __next__(self) -> Any:
        item = next(self._iterator, _END)
        if item is _END:
            self._begin_epoch(self.epoch + 1)
            item = next(self._iterator, _END)
        if item is _END:  # An iterator does not begin again by itself.
            self.move_to(self.origin._replace(epoch=self.epoch))
            item = next(self._iterator, _END)
        if item is _END:
            raise ValueError("it is empty")
        self._num_items += 1
        return item

    def _begin_epoch(self, epoch: int) -> None:
        self.epoch, self._num_items = epoch, 0
        self._set_epoch()
        self._iterator = iter(self._loader)
        state = json.loads(self._get_state(), object_hook=_reset_streamed_dataset)
        self._epoch_state = json.dumps(state)

    def _set_epoch(self) -> None:
        """Tells the epoch to each part that shuffles by it, as a training loop must."""
        names = "dataset", "sampler", "batch_sampler"
        for part in self._loader, *(getattr(self._loader, x, None) for x in names):
            if hasattr(part, "set_epoch"):
                part.set_epoch(self.epoch)

    def _get_state(self) -> str:
        for holder in self._loader, self._iterator:
            if methods := _find_methods(holder):
                return encode_state(methods[0]())
        raise ValueError(_explain_missing_state(self._loader))

    def _load(self, state: str) -> None:
        self._iterator = None  # A generator may change the loader as it is closed.
        self._set_epoch()
        if methods := _find_methods(self._loader):
            methods[1](decode_state(state))
            with _keep_epoch(self._loader):
                self._iterator = iter(self._loader)
        else:
            self._iterator = iter(self._loader)
            _find_methods(self._iterator)[1](decode_state(state))


def _find_methods(holder: Any) -> list[Any]:
    """Returns an object's methods that get and set its state, if it has both."""
    for names in _METHODS:
        if all(hasattr(holder, name) for name in names):
            return [getattr(holder, name) for name in names]
    return []


def _reset_streamed_dataset(node: dict[str, Any]) -> dict[str, Any]:
    """Makes the state of a dataset of Hugging Face stand for an epoch's beginning.

    Until its first item, such a dataset reports the state of its previous iterator,
    which may be a look that the user took at it. It ignores a state of another epoch.
    """
    is_streamed = node.keys() == {"examples_iterable", "epoch"}
    return node | {"epoch": -1} if is_streamed else node


@contextlib.contextmanager
def _keep_epoch(loader: Any) -> Iterator[None]:
    """Keeps a `torchdata.nodes.Loader` from restoring an epoch's end as the next one.

    After such a restart, torchdata 0.11 reports the restored state for ever.
    """
    if not getattr(loader, "restart_on_stop_iteration", False):
        yield
        return
    loader.restart_on_stop_iteration = False
    try:
        yield
    finally:
        loader.restart_on_stop_iteration = True


def _explain_missing_state(loader: Any) -> str:
    advice = (
        "pass arrays, a dataset with `__len__` and `__getitem__`, or a loader with "
        "`state_dict` and `load_state_dict`, such as torchdata's `StatefulDataLoader`"
    )
    if is_map_style(getattr(loader, "dataset", None)):
        advice = (
            "pass its `dataset`, which Diamond shuffles and batches, or use "
            "torchdata's `StatefulDataLoader`"
        )
    return (
        f"its type `{type(loader).__name__}` has no state to save, so a resumed run "
        f"would repeat its data: {advice}"
    )
