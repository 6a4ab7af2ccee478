"""Puts a rebuilt model of NNX, Linen or Equinox into the current mode (`modes.py`).

A switch that is a field is replaced, also in a config or a submodule. For a switch that
is an argument, the module gets a subclass whose `__call__` passes it. A module of Linen
also needs permission to update its batch statistics, and the mesh axes that pool them.

A model that the user gets back may be pickled, compared with the original, or trained
again. So it keeps its class, and one of NNX gets no change that `train()` cannot undo.
"""

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
from flax import linen, nnx
from flax.core import FrozenDict
from flax.core.scope import in_filter, union_filters

from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.core.models.array_trees import has_equinox_state
from diamond.runtime.core.models.modes import (
    SWITCHES,
    Mode,
    Switches,
    choose_value,
    find_switches,
    get_mode,
    is_returned,
    note_doubt,
    set_switches,
)
from diamond.runtime.core.models.sharded_layers import derive_class

_STATISTICS = "batch_stats"  # Linen keeps running averages in this collection.


def switch_model(model: Any) -> Any:
    """Returns a rebuilt model in the current mode. One of NNX is changed in place."""
    mode = get_mode()
    is_evaluated = mode != Mode.TRAINING
    if not isinstance(model, nnx.Module):
        model = _switch_fields(model, mode)
    elif not is_evaluated:
        _doubt_nnx_mode(model)
    root = model.to_nnx__module if isinstance(model, nnx.bridge.ToNNX) else model
    has_switch = bool(_find_call_switches(_get_written_class(root)))
    for _, layer in nnx.iter_graph(model):
        # What a submodule is passed follows from the model's switch, if there is one.
        own_mode = mode if layer is model else min(mode, Mode.EVALUATION)
        if isinstance(layer, nnx.bridge.ToNNX):
            is_overridden = is_evaluated and layer is not model and not has_switch
            _switch_linen(layer, Mode.OVERRIDING if is_overridden else own_mode)
        elif isinstance(layer, nnx.Module) and not is_returned():
            _switch_nnx(layer, own_mode)
    if has_switch and not isinstance(model, nnx.Module) and not is_returned():
        switched = copy.copy(model)
        _switch_call(switched, mode)
        # Equinox registers each subclass as a pytree, but not every library does.
        if not jax.tree_util.all_leaves([switched]):
            return switched
    return model


def pool_linen_statistics(model: Any, axes: tuple[str, ...]) -> None:
    """Has each `BatchNorm` of Linen take its statistics over these mesh axes."""
    for _, layer in nnx.iter_graph(model):
        if isinstance(layer, _SwitchedLinen):
            layer.to_nnx__axes = axes


def _doubt_nnx_mode(model: nnx.Module) -> None:
    """Notes a model that has no random streams and is trained after `eval()`."""
    values = []
    for _, node in nnx.iter_graph(model):
        if isinstance(node, nnx.RngState):
            return
        is_library = type(node).__module__.startswith(("diamond.", "flax."))
        is_dropout = isinstance(node, nnx.Dropout) and bool(node.rate)
        if isinstance(node, nnx.Module) and (is_dropout or not is_library):
            values.append(vars(node).get("deterministic"))
    if {value for value in values if isinstance(value, bool)} == {True}:
        note_doubt(
            f"`{type(model).__name__}` is in evaluation mode, so it trains without "
            "dropout: call `model.train()` first"
        )


def _switch_nnx(layer: nnx.Module, mode: Mode) -> None:
    cls = _get_written_class(layer)
    # Diamond's own layers have only the switches that `eval` sets.
    if mode != Mode.TRAINING and not cls.__module__.startswith("diamond."):
        for name, value in list(vars(layer).items()):
            if (switched := _switch_field(name, value, False, {})) is not value:
                setattr(layer, name, switched)
    # A default of None leaves the choice to a field, as in Flax's own layers.
    if cls is not type(layer) or any(
        mode == Mode.OVERRIDING
        or default is inspect.Parameter.empty
        or default is (not choose_value(name, mode))
        for name, (_, default) in _find_call_switches(cls).items()
    ):
        _switch_call(layer, mode)


def _switch_call(module: Any, mode: Mode) -> None:
    derived = _derive_switched(_get_written_class(module), mode)
    object.__setattr__(module, "__class__", derived)


def _get_written_class(module: Any) -> type:
    """Returns a module's class as its author wrote it, even if it has been switched."""
    cls = type(module)
    return cls.__bases__[0] if "_diamond_mode" in vars(cls) else cls


@functools.cache
def _find_call_switches(cls: type) -> Switches:
    is_callable = any("__call__" in vars(base) for base in cls.__mro__)
    return find_switches(cls.__call__, 1) if is_callable else {}


@functools.cache
def _derive_switched(cls: type, mode: Mode) -> type:
    """Returns a subclass whose `__call__` sets the switches among its arguments."""

    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        args, kwargs = set_switches(_find_call_switches(cls), mode, args, kwargs)
        return cls.__call__(self, *args, **kwargs)

    members = {"__call__": call, "__module__": cls.__module__, "_diamond_mode": mode}
    if issubclass(cls, nnx.Module):
        return derive_class(cls, (cls,), members)
    metaclass: Any = type(cls)
    derived: type = metaclass(cls.__name__, (cls,), members)
    return derived


def _switch_linen(layer: Any, mode: Mode) -> None:
    module, earlier = layer.to_nnx__module, vars(layer).get("to_nnx__returned")
    if earlier is not None and module is earlier.evaluated:
        module = earlier.written
    layer.to_nnx__module = switched = _switch_fields(module, mode)
    layer.to_nnx__mode, layer.to_nnx__axes = mode, ()
    returned = _ReturnedLinen(module, switched, mode) if is_returned() else None
    layer.to_nnx__returned = returned
    if not isinstance(layer, _SwitchedLinen):
        cls: type = type(layer)
        object.__setattr__(layer, "__class__", _derive_linen(cls))


@functools.cache
def _derive_linen(cls: type) -> type:
    if cls is nnx.bridge.ToNNX:
        return _SwitchedLinen

    def reduce(self: Any) -> tuple[Any, ...]:
        # Pickle finds a class by its name, which leads to `cls` alone.
        return _allocate_linen, (cls,), self.__getstate__()

    return derive_class(cls, (cls, _SwitchedLinen), {"__reduce__": reduce})


def _allocate_linen(cls: type) -> Any:
    return object.__new__(_derive_linen(cls))


class _ReturnedLinen(NamedTuple):
    """A module of Linen in both modes, so that the user can change between them."""

    written: Any
    evaluated: Any
    mode: Mode  # That of `evaluated`.


class _SwitchedLinen(nnx.bridge.ToNNX):
    """Calls a module of Linen in one mode.

    `ToNNX` takes any attribute without its prefix for a variable of the module.
    """

    to_nnx__mode: Mode
    to_nnx__axes: tuple[str, ...]
    to_nnx__returned: _ReturnedLinen | None

    # NNX's `train` and `eval` set this attribute in each submodule that has it.
    deterministic = None

    def __setattr__(self, name: str, value: Any) -> None:
        if name != "deterministic":
            super().__setattr__(name, value)
        elif (returned := self.to_nnx__returned) is not None:
            self.to_nnx__mode = returned.mode if value else Mode.TRAINING
            if any(self.to_nnx__module is x for x in returned[:2]):
                self.to_nnx__module = returned.evaluated if value else returned.written

    def __call__(
        self, *args: Any, method: Any = None, mutable: Any = None, **kwargs: Any
    ) -> Any:
        module, mode, axes = self.to_nnx__module, self.to_nnx__mode, self.to_nnx__axes
        function = method if callable(method) else getattr(module, method or "__call__")
        switches = {
            name: switch
            for name, switch in find_switches(
                getattr(function, "__func__", function), 1
            ).items()
            # Linen's layers refuse a switch that is both a field and an argument.
            if switch[1] is not None or getattr(module, name, None) is None
        }
        args, kwargs = set_switches(switches, mode, args, kwargs)
        if mode == Mode.TRAINING:  # Unlike those of NNX, they have no default mode.
            for name, (index, default) in switches.items():
                is_given = index is not None and index < len(args)
                if default is None and not SWITCHES[name] and not is_given:
                    kwargs.setdefault(name, False)
        call = functools.partial(super().__call__, *args, method=method, **kwargs)
        if not nnx.to_flat_state(nnx.state(self, nnx.BatchStat)):
            return call(mutable=mutable)
        if mode == Mode.TRAINING and in_filter(mutable or False, _STATISTICS):
            axes = ()  # A caller that updates the statistics itself keeps its own.
            note_hazard(
                "split_statistics",
                "the model is called with `mutable`, so each device normalizes over "
                "its own examples, which trains differently than on one device: omit "
                "`mutable`, since Diamond updates `batch_stats` itself",
            )
        trains = mode == Mode.TRAINING or any(
            (kwargs[name] if name in kwargs else args[index or 0]) is SWITCHES[name]
            for name, (index, _) in switches.items()
        )
        with linen.intercept_methods(functools.partial(_adapt_norm, axes, trains)):
            if not trains:
                return call(mutable=mutable)
            attributes = dict(vars(self))
            outputs = call(mutable=union_filters(mutable or False, _STATISTICS))
        # `ToNNX` replaces its variables, but `remat` and loops follow their values.
        if not mutable:
            statistics = nnx.to_pure_dict(nnx.state(self, nnx.BatchStat))
            vars(self).update(attributes)
            nnx.update(self, statistics)
        return outputs


def _adapt_norm(
    axes: tuple[str, ...],
    trains: bool,
    call: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    context: Any,
) -> Any:
    """Intercepts the methods of Linen's modules, to adapt the calls of `BatchNorm`."""
    layer = context.module
    # A subclass may have other arguments, and comes here again by `super`.
    if (
        isinstance(layer, linen.BatchNorm)
        and context.method_name == "__call__"
        and "use_running_average" in find_switches(context.orig_method)
    ):
        object.__setattr__(layer, "axis_name", axes or None)
        if not trains:  # The model's switch may have a name that Diamond does not know.
            object.__setattr__(layer, "use_running_average", True)
            args, kwargs = args[:1], kwargs | {"use_running_average": None}
        elif kwargs.get("mask") is not None:
            note_hazard(
                "split_statistics",
                "Linen's `BatchNorm` weights all devices equally, whatever its `mask` "
                "leaves of their examples, which trains differently than on one "
                "device: use `nnx.BatchNorm`",
            )
    return call(*args, **kwargs)


def _switch_fields(model: Any, mode: Mode) -> Any:
    """Returns a module of Linen or a tree with its fields set for an evaluation."""
    evaluated = _switch_field("", model, False, {})
    if mode != Mode.TRAINING:
        return evaluated
    if evaluated is model and _switch_field("", model, True, {}) is not model:
        note_doubt(
            f"`{type(model).__name__}` is built in evaluation mode, so it trains "
            "without dropout and with fixed batch statistics: build it for training, "
            "since Diamond switches it for each evaluation"
        )
    return model


def _switch_field(
    name: Any, value: Any, trains: bool, seen: dict[int, tuple[Any, Any]]
) -> Any:
    """Returns a copy with the switches in it set, or the value if none would change.

    `seen` has each object so far with its result, so that shared modules stay shared.
    It keeps the object alive, since Python gives the `id` of a freed one to another.
    """
    if isinstance(value, bool):
        return SWITCHES[name] == trains if name in SWITCHES else value
    if id(value) not in seen:
        seen[id(value)] = value, value
        changes = {
            key: switched
            for key, part in _iter_parts(value)
            if (switched := _switch_field(key, part, trains, seen)) is not part
        }
        if changes:
            seen[id(value)] = value, _replace_parts(value, changes)
    return seen[id(value)][1]


def _iter_parts(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yields the names and values in a container or a config. NNX's nodes have none."""
    if isinstance(value, nnx.Pytree | nnx.Variable | type):
        return
    # Diamond keeps no state of Equinox, so a layer with one stays in its mode.
    if dataclasses.is_dataclass(value) and not has_equinox_state(value):
        names = (field.name for field in dataclasses.fields(value))
        yield from ((name, getattr(value, name, None)) for name in names)
    elif isinstance(value, SimpleNamespace):
        yield from vars(value).items()
    elif isinstance(value, functools.partial):
        yield from value.keywords.items()
    elif isinstance(value, FrozenDict):
        yield from value.unfreeze().items()
    elif isinstance(value, dict):
        yield from value.items()
    elif isinstance(value, list | tuple):
        yield from zip(getattr(value, "_fields", range(len(value))), value, strict=True)


def _replace_parts(value: Any, changes: dict[Any, Any]) -> Any:
    if isinstance(value, functools.partial):
        return functools.partial(value, **changes)
    if isinstance(value, FrozenDict):
        return value.copy(changes)
    if isinstance(value, tuple):
        parts = [changes.get(key, part) for key, part in _iter_parts(value)]
        return getattr(value, "_make", tuple)(parts)
    # A constructor would not do, since Equinox's take other arguments than the fields.
    replaced = copy.copy(value)
    for key, part in changes.items():
        if isinstance(value, dict | list):
            replaced[key] = part
        else:
            object.__setattr__(replaced, key, part)
    return replaced
