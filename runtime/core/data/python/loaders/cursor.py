"""Reads a loader epoch after epoch, and takes it back to an earlier position.

A loader's *items* are what it yields, either batches or examples. The libraries keep
the state in different places:

    Grain           `get_state` and `set_state` of the iterator
    Hugging Face    `state_dict` and `load_state_dict` of the dataset
    torchdata       the same methods of the loader

A state that is given to a dataset or a loader takes effect with its next iterator.

PyTorch's loaders and samplers draw from a `generator`, of which their state holds too
little to give the next epoch's order. A position therefore holds its state too.
"""

import contextlib
import copy
import json
import numbers
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.python.loaders.states import decode_state, encode_state
from diamond.runtime.core.data.python.user_rows import is_map_style

_METHODS = ("state_dict", "load_state_dict"), ("get_state", "set_state")
# No method reports a state that waits for the next iterator. A dataset of Hugging Face,
# a `StatefulDataLoader` and a `nodes.Loader` keep it in these attributes.
_PENDING = "_starting_state_dict", "next_iter_state", "_next_iter_state_dict"
# Checkpoints store this as the epoch of such a dataset before an epoch's first item.
_UNSTARTED = -1
_END = object()


class Position(NamedTuple):
    """Where a loader is. Checkpoints store these fields, so a new one needs a default.

    Attributes:
        epoch: The loader's first epoch plus the number of times that it has ended.
        num_items: The number of items that it has yielded in this epoch.
        state: Its encoded state after those.
        epoch_state: Its encoded state before the first of them.
        generators: The encoded states of its generators after those items, if known.
        epoch_generators: Their states before the first item.
        initial_generators: Their states before the epoch's iterator was made.
    """

    epoch: int
    num_items: int
    state: str
    epoch_state: str
    generators: str = ""
    epoch_generators: str = ""
    initial_generators: str = ""

    def rewind(self) -> Position:
        """Returns the position at the beginning of this epoch."""
        return self._replace(
            num_items=0, state=self.epoch_state, generators=self.epoch_generators
        )


class _Start(NamedTuple):
    """What a user can set to choose where a loader starts. The state is encoded."""

    epoch: int
    state: str


@dataclass
class _Usage:
    """What Diamond has done with a loader.

    Attributes:
        origin: Where the loader was when Diamond first got it.
        first: What the user had set then.
        reader: Who has moved it last.
        last: How that reader has left it, if this is known.
    """

    origin: Position
    first: _Start
    reader: object = None
    last: _Start | None = None


# A program may make several datasets of one loader, as when a notebook's cell is run
# again. All must begin at the same position, so it is kept here by the loader's `id`.
_USAGES: dict[int, _Usage] = {}


class Cursor:
    """Reads a loader's items without end. Call `move_to` first, unless `is_in_place`.

    Attributes:
        epoch: The loader's first epoch plus the number of times that it has ended.
        is_tentative: Whether a restored state is being tried, whose items may be wrong.

    Raises:
        ValueError: If the loader has no state.
    """

    is_tentative = False
    _beginning: Position  # This is the position before the epoch's first item.

    def __init__(self, loader: Any) -> None:
        self._loader, self._token = loader, object()
        self._iterator: Any = None
        if id(loader) in _USAGES:
            self._usage = _USAGES[id(loader)]
            return
        epoch, pending = _get_epoch(loader), _encode_pending_state(loader)
        streams = _find_streamed_states(pending)
        given = getattr(loader, "next_iter_state", None)
        self._begin_epoch(max([epoch, *(x["epoch"] for x in streams)]))
        if given and streams:  # Workers do not report the state given to their streams.
            state = encode_state(given)
            self._beginning = self._beginning._replace(state=state, epoch_state=state)
        origin = self._beginning
        self._usage = _Usage(
            origin, _Start(epoch, pending or origin.state), self._token
        )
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

    def copy(self) -> Cursor:
        """Returns another cursor for the same loader, which is not yet in place."""
        self._iterator = None  # This ends any workers that it has started.
        if self.is_in_place and not self._usage.last and _find_methods(self._loader):
            # Reading the first batch reports a state that fails, and names the batch.
            with contextlib.suppress(Exception):
                self._usage.last = self._get_start()
        other = copy.copy(self)
        other._token = object()
        return other

    def tell(self) -> Position:
        """Returns the position after the last item."""
        state = self._get_state() if self._num_items else self._beginning.state
        self._usage.last = self._get_start(state)
        return self._beginning._replace(
            num_items=self._num_items,
            state=state,
            generators=_encode_generators(self._loader),
        )

    def move_to(self, position: Position) -> None:
        """Gives the loader an earlier state, which it may not restore exactly."""
        if not self.is_in_place:
            self._warn_if_moved()
        self._usage.reader, self._usage.last = self._token, None
        self.epoch, self._num_items = position.epoch, position.num_items
        self._beginning = position.rewind()
        # A sampler without a state draws its order again as the loader skips ahead.
        _restore_generators(self._loader, position.initial_generators)
        self._load(position.state)
        # A sampler with one rewinds its generator, and so undoes the draw of the seed
        # for the workers.
        _restore_generators(self._loader, position.generators)

    def __next__(self) -> Any:
        self._usage.last = None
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

    def _get_start(self, state: str | None = None) -> _Start:
        """Returns what is set in the loader. Pass its `state` if that is at hand."""
        state = _encode_pending_state(self._loader) or state or self._get_state()
        return _Start(_get_epoch(self._loader), state)

    def _warn_if_moved(self) -> None:
        """Warns if the user has set an epoch or a state that the origin overrides."""
        first, last = self._usage.first, self._usage.last
        if last is None or not _find_methods(self._loader):
            return
        epoch, state = self._get_start()
        is_same_epoch = epoch in (first.epoch, last.epoch)
        if not (is_same_epoch and state in (first.state, last.state)):
            warn_user(
                "the loader's state or epoch has changed since an earlier "
                "`diamond.dataset` read it, but all datasets of one loader start where "
                "the first did: make a new loader to start elsewhere"
            )

    def _begin_epoch(self, epoch: int) -> None:
        self.epoch, self._num_items = epoch, 0
        self._set_epoch()
        initial_generators = _encode_generators(self._loader)
        self._iterator = iter(self._loader)
        tree = json.loads(self._get_state(), object_hook=self._correct_streamed_state)
        state, generators = json.dumps(tree), _encode_generators(self._loader)
        self._beginning = Position(
            epoch=epoch,
            num_items=0,
            state=state,
            epoch_state=state,
            generators=generators,
            epoch_generators=generators,
            initial_generators=initial_generators,
        )

    def _correct_streamed_state(self, node: dict[str, Any]) -> dict[str, Any]:
        """Makes the state of a dataset of Hugging Face stand for an epoch's beginning.

        Until its first item, such a dataset reports the state of its previous iterator,
        which may be a look that the user took at it. It really starts at the state that
        it was given, unless that is of another epoch.
        """
        if not _is_streamed_state(node):
            return node
        pending = _find_streamed_states(_encode_pending_state(self._loader))
        given = (x for x in pending if x["epoch"] == self.epoch)
        return next(given, node | {"epoch": _UNSTARTED})

    def _start_streamed_state(self, node: dict[str, Any]) -> dict[str, Any]:
        """Turns the stored state of an unstarted stream into one that it can load.

        A stream takes its epoch from a state, and begins anew where that says nothing.
        """
        if _is_streamed_state(node) and node["epoch"] == _UNSTARTED:
            return {"examples_iterable": {}, "epoch": self.epoch}
        return node

    def _set_epoch(self) -> None:
        """Tells the epoch to each part that shuffles by it, as a training loop must."""
        for part in _list_parts(self._loader):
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
        state = json.dumps(json.loads(state, object_hook=self._start_streamed_state))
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


def _list_parts(loader: Any) -> list[Any]:
    names = "dataset", "sampler", "batch_sampler"
    return [loader, *(getattr(loader, name, None) for name in names)]


def _find_generators(loader: Any) -> dict[str, Any]:
    """Returns each generator of PyTorch that a loader draws from, by its holder."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    holders = {
        "loader": loader,
        "dataset": getattr(loader, "dataset", None),
        "sampler": getattr(loader, "sampler", None),
        "batch_sampler": batch_sampler,
        "batch_sampler.sampler": getattr(batch_sampler, "sampler", None),
    }
    generators: dict[str, Any] = {}
    for name, holder in holders.items():
        generator = getattr(holder, "generator", None)
        if hasattr(generator, "manual_seed") and generator not in generators.values():
            generators[name] = generator
    return generators


def _encode_generators(loader: Any) -> str:
    """Returns the states of a loader's generators, or "" if it has none."""
    states = {name: x.get_state() for name, x in _find_generators(loader).items()}
    return encode_state(states) if states else ""


def _restore_generators(loader: Any, encoded: str) -> None:
    """Gives a loader's generators the states that `_encode_generators` has returned."""
    states = decode_state(encoded or "{}")
    for name, generator in _find_generators(loader).items():
        if name in states:
            generator.set_state(states[name])


def _get_epoch(loader: Any) -> int:
    """Returns the latest epoch that `set_epoch` has left in a loader or its parts."""
    parts = [part for part in _list_parts(loader) if hasattr(part, "set_epoch")]
    epochs = [getattr(part, "epoch", None) for part in parts]
    return max([0, *(int(x) for x in epochs if isinstance(x, numbers.Integral))])


def _encode_pending_state(loader: Any) -> str:
    """Returns the state that waits for the next iterator, or "" if it is hidden."""
    states = [getattr(loader, name) for name in _PENDING if hasattr(loader, name)]
    if not states:
        return ""
    # A stream within a loader of torchdata may have been given a state itself.
    inner = getattr(getattr(loader, "dataset", None), _PENDING[0], None)
    return encode_state(states[0] or inner)


def _is_streamed_state(node: dict[str, Any]) -> bool:
    return node.keys() == {"examples_iterable", "epoch"}


def _find_streamed_states(state: str) -> list[dict[str, Any]]:
    """Returns the states of datasets of Hugging Face within an encoded state."""
    nodes: list[dict[str, Any]] = []

    def collect(node: dict[str, Any]) -> dict[str, Any]:
        nodes.append(node)
        return node

    json.loads(state or "null", object_hook=collect)
    return [*filter(_is_streamed_state, nodes)]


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
