"""Defines the optax state of an exchange, and detects a wrong `out_specs` for it.

With `check_vma=False`, `out_specs=P()` declares an array replicated although each
device keeps its own residual in it. Training is right, since the buffers stay where
they are, but a copy to the host reads one device only.

JAX calls the constructor of `ExchangeState` when it rebuilds the outputs of a step.
That is the only moment outside of the step at which the buffers can be compared. Only
this process's devices can be, so one device per process goes unnoticed.
"""

import copy
import warnings
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import jax
import numpy as np

from diamond.compiler.exchange.contract import State

_ADVICE = (
    "give the state a leading dim for the devices: return "
    "`jax.tree.map(lambda x: x[None], state)` from `shard_map` with the spec "
    "`P(axis)`, and take `x[0]` inside (see docs/guides/from_jax.md)"
)
_MISDECLARED = (
    "the state of a `diamond.exchange` differs between devices, but leaves `shard_map` "
    "with a spec, such as `P()`, that calls it replicated. Saving it keeps one "
    f"device's state, and a resumed run differs: {_ADVICE}"
)


class _Fields(NamedTuple):
    """The fields of `ExchangeState`, apart since a named tuple has no own `__new__`.

    Attributes:
        updates: Number of `update` calls so far, `int32[]`.
        rule: State of the rule, such as the parameters at the last exchange.
        mixer: State of the mixer, such as this device's error-feedback residuals.
    """

    updates: jax.Array
    rule: State
    mixer: State


class ExchangeState(_Fields):
    """Per-device state of a standalone exchange: `updates`, `rule` and `mixer`.

    Warns once if it leaves `shard_map` as replicated although it differs between
    devices. `update` rejects such a state after it was pickled.
    """

    __slots__ = ()

    def __new__(cls, updates: jax.Array, rule: State, mixer: State) -> Self:
        """Creates the state, and now and then compares the buffers of its arrays."""
        state = super().__new__(cls, updates, rule, mixer)
        if _is_on_devices(updates):
            _warn_if_misdeclared(state)
        return state

    def __reduce__(self) -> tuple[Any, ...]:
        # Saving and loading succeed, so that the parameters beside it are not lost.
        cls = _SavedFromOneDeviceOnly if _loses_devices(self) else type(self)
        return cls, tuple(self)

    # Copies would otherwise go through `__reduce__`, but they keep all buffers.
    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return type(self)(*copy.deepcopy(tuple(self), memo))


class _SavedFromOneDeviceOnly(ExchangeState):
    """What is left of a pickled state whose devices differed.

    Its type makes `jit` trace the step again. If the specs are an `ExchangeState`,
    `shard_map` rejects it before `update` can, and prints this name.
    """

    __slots__ = ()


@dataclass
class _Watch:
    """What is known about the states of one structure and shape.

    Attributes:
        every: Number of updates between exchanges.
        num_seen: How often such a state was built from arrays on devices.
        next_check: The value of `num_seen` at which buffers are compared again.
        is_misdeclared: Whether buffers that should be equal were seen to differ.
        has_warned: Whether that was reported, also before the step was traced again.
    """

    every: int = 1
    num_seen: int = 0
    next_check: int = 1
    is_misdeclared: bool = False
    has_warned: bool = False


_watches: dict[Hashable, _Watch] = {}


def watch_state(state: ExchangeState, every: int) -> None:
    """Starts the checks anew, when a step that updates `state` is traced."""
    watch = _watches.setdefault(_describe(state), _Watch())
    _watches[_describe(state)] = _Watch(every, has_warned=watch.has_warned)


def check_complete(state: ExchangeState) -> None:
    """Raises `ValueError` for a state that lost all devices but one in a pickle."""
    if isinstance(state, _SavedFromOneDeviceOnly):
        raise ValueError(
            "this exchange's state was saved from one device only, because it left "
            "`shard_map` with the spec `P()`, so training would not resume as it ran. "
            f"To go on, replace it with `exchange.init(params)`. Then {_ADVICE}"
        )


def _warn_if_misdeclared(state: ExchangeState) -> None:
    watch = _watches.setdefault(_describe(state), _Watch())
    watch.num_seen += 1
    if watch.is_misdeclared or watch.num_seen < watch.next_check:
        return
    # A comparison waits for the step, so the intervals double.
    watch.next_check = 2 * watch.num_seen
    if _has_unequal_replicas(state):
        watch.is_misdeclared = True
        if not watch.has_warned:
            watch.has_warned = True
            warnings.warn(_MISDECLARED, stacklevel=3)
    elif watch.num_seen < watch.every and state.updates.is_fully_replicated:
        # Residuals stay zero until the first exchange, so do not skip past that one.
        remaining = watch.every - int(_read(state.updates.addressable_data(0)).max())
        if 0 < remaining < watch.num_seen:
            watch.next_check = watch.num_seen + remaining


def _loses_devices(state: ExchangeState) -> bool:
    """Returns whether the arrays of `state`, read on the host, omit some device's."""
    if not isinstance(state.updates, np.ndarray | np.generic):
        return _has_unequal_replicas(state)
    watch = _watches.get(_describe(state), _Watch())
    return watch.is_misdeclared and bool(np.max(state.updates) >= watch.every)


def _has_unequal_replicas(state: ExchangeState) -> bool:
    """Returns whether two devices hold different values for the same part of a leaf."""
    for leaf in filter(_is_on_devices, jax.tree.leaves(state)):
        first_buffers: dict[str, jax.Array] = {}
        for shard in leaf.addressable_shards:
            first = first_buffers.setdefault(str(shard.index), shard.data)
            # Bytes are compared, so that NaN equals NaN.
            if first is not shard.data and (
                _read(first).tobytes() != _read(shard.data).tobytes()
            ):
                return True
    return False


def _read(buffer: jax.Array) -> np.ndarray:
    with jax.transfer_guard("allow"):
        return np.asarray(buffer)


def _is_on_devices(leaf: Any) -> bool:
    """Excludes tracers, specs, NumPy arrays, and arrays that were donated."""
    is_array = isinstance(leaf, jax.Array) and not isinstance(leaf, jax.core.Tracer)
    return is_array and not leaf.is_deleted()


def _describe(state: ExchangeState) -> Hashable:
    leaves, treedef = jax.tree.flatten((state.rule, state.mixer))
    return treedef, tuple(getattr(leaf, "shape", None) for leaf in leaves)
