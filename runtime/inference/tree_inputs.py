"""Passes examples with several arrays to a user-defined model, as its training did."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.step.batch_tree import (
    PAIR_NAMES,
    Template,
    is_table,
    list_children,
    name_nodes,
    unflatten_batch,
)
from diamond.dsl.diagnostics.wording import join_words
from diamond.runtime.data.array_dataset import cast_array
from diamond.runtime.data.user_arrays import add_masks
from diamond.runtime.data.user_data import PAD_TO
from diamond.runtime.data.user_datasets import choose_dtypes
from diamond.runtime.data.user_rows import find_template, is_map_style, open_rows
from diamond.runtime.failures import DataError
from diamond.runtime.tasks.model_inputs import CALL
from diamond.runtime.tasks.user_metrics import FORWARD_ADVICE, Forward

# Whether a tuple is a pair, whose parts are `x` and `y`, changes with its targets.
_ALIASES = PAIR_NAMES | {name: index for index, name in PAIR_NAMES.items()}


class TreeInputs(NamedTuple):
    """Examples for a model that takes more than one array.

    Attributes:
        num_examples: Total number of examples.
        read: Returns the arrays of a slice of the examples by name.
        apply: `(model, arrays) -> outputs`.
    """

    num_examples: int
    read: Callable[[slice], Any]
    apply: Forward


def list_arguments(preprocessing: Mapping[str, Any]) -> list[str] | None:
    """Returns the parts of a batch that training passed to the model, if known."""
    call = preprocessing.get(CALL)
    return None if call is None else [*call["args"], *call["kwargs"].values()]


def is_tree(source: Any, preprocessing: Mapping[str, Any]) -> bool:
    """Returns whether `source` is more than one array, or needs padding."""
    arguments = list_arguments(preprocessing)
    if isinstance(source, Mapping) or preprocessing.get(PAD_TO):
        return True
    if is_table(source):  # A table is one matrix, unless training had its columns.
        names = {str(key) for key in list_children(source) or ()}
        return arguments is not None and names.issuperset(filter(None, arguments))
    if not isinstance(source, list | tuple):
        return is_map_style(source)
    if not source or isinstance(source[0], Mapping):
        return bool(source)
    if arguments is not None and arguments != ["x"]:
        return len(arguments) > 1 or arguments[0] in ("", "0")
    try:  # Rows of numbers are one array.
        np.shape(source)
    except ValueError:
        return True
    return False


def open_tree(
    source: Any, preprocessing: Mapping[str, Any], forward: Forward | None
) -> TreeInputs:
    """Opens arrays in a tree, or a map-style dataset, with the padding of training.

    Raises:
        DataError: If the examples cannot be read, or lack an input of the model.
    """
    try:
        template = find_template(source, "`inputs`")
        if list_arguments(preprocessing) == ["x"] and _is_bare_input(template):
            source, template = {"x": source}, find_template({"x": source}, "`inputs`")
        names = jax.tree.leaves(template)
        lengths = {
            found: length
            for name, length in preprocessing.get(PAD_TO, {}).items()
            if (found := _find_name(name, names)) is not None
        }
        padded = add_masks(template, lengths)
        call = None if forward else _match_call(padded, preprocessing.get(CALL))
        # New rows may have more than the model takes, such as their ids as text.
        used = set(jax.tree.leaves(padded if call is None else call))
        wanted = {name for name in names if used & {name, *_list_parts(name, lengths)}}
        rows = open_rows(source, template, lengths, "`inputs`", wanted)
    except ValueError as error:
        raise DataError(str(error)) from error

    def read(part: slice) -> Any:
        try:
            arrays = rows.read(np.arange(rows.count)[part])
        except ValueError as error:
            raise DataError(str(error)) from error
        dtypes = choose_dtypes({name: x.dtype for name, x in arrays.items()})
        return {n: cast_array(x, f"`{n}`", dtypes[n]) for n, x in arrays.items()}

    def apply(model: Any, arrays: Any) -> Any:
        if forward is not None:
            return forward(model, unflatten_batch(padded, arrays))
        args, kwargs = unflatten_batch(call or _match_signature(model, padded), arrays)
        return model(*args, **kwargs)

    return TreeInputs(rows.count, read, apply)


def _is_bare_input(template: Template) -> bool:
    """Returns whether a dict is the model's `x` itself, rather than a batch."""
    return isinstance(template, dict) and "x" not in template


def _list_parts(name: str, lengths: Mapping[str, int]) -> list[str]:
    return jax.tree.leaves(add_masks(name, lengths))


def _find_name(name: str, names: Any) -> str | None:
    head, slash, rest = name.partition("/")
    aliases = (name, _ALIASES.get(head, head) + slash + rest)
    return next((alias for alias in aliases if alias in names), None)


def _match_call(template: Template, call: Any) -> Template | None:
    """Returns `(args, kwargs)` as in training, or None if the names differ."""
    if call is None:
        return None
    is_batch = type(template) in (dict, tuple, list)
    nodes = name_nodes(template) if is_batch else name_nodes(template, "x")
    names = jax.tree.map(lambda name: _find_name(name, nodes) or name, call)
    if not all(name in nodes for name in jax.tree.leaves(names)):
        return None
    return jax.tree.map(nodes.__getitem__, (names["args"], names["kwargs"]))


def _match_signature(model: Any, template: Template) -> Template:
    """Returns `(args, kwargs)` by the names or the number of the model's arguments."""
    signature = inspect.signature(model.__call__)
    options: list[Template] = [([template], {})]
    if isinstance(template, dict):
        options.insert(0, ([], template))
    elif type(template) in (tuple, list):
        options.insert(0, (list(template), {}))
    for args, kwargs in options:
        try:
            signature.bind(*args, **kwargs)
        except TypeError:
            continue
        return args, kwargs
    has = join_words(jax.tree.leaves(template), "and")
    takes = join_words(signature.parameters, "and")
    raise DataError(
        f"`inputs` has {has}, but the model takes {takes}: use the names of training "
        f"or of these arguments, or {FORWARD_ADVICE}"
    )
