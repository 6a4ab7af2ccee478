"""Passes examples with several arrays to a user-defined model, as its training did.

A *tree* is a nest of dicts and tuples with arrays as its leaves. If the run has
recorded where its batches had the model's inputs, `open_like_training` takes the same
parts of the new examples. `open_tree` passes them to the user's `forward` instead, or
matches them with the names or the number of the model's arguments.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.step.batch_tree import (
    PAIR_NAMES,
    Template,
    is_table,
    list_children,
    unflatten_batch,
)
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.signatures import read_signature
from diamond.runtime.core.data.array_dataset import cast_array
from diamond.runtime.core.data.python.user_arrays import (
    ArrayForm,
    Forms,
    add_masks,
    read_forms,
)
from diamond.runtime.core.data.python.user_datasets import choose_dtypes
from diamond.runtime.core.data.python.user_rows import (
    Rows,
    find_template,
    is_map_style,
    open_rows,
)
from diamond.runtime.core.tasks.user_code.model_inputs import CALL, read_call
from diamond.runtime.core.tasks.user_code.user_metrics import FORWARD_ADVICE, Forward
from diamond.runtime.failures import DataError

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


class _Selection(Sequence[Any]):
    """A map-style dataset whose examples are reduced to the arrays at some paths."""

    def __init__(self, source: Any, paths: Mapping[str, Sequence[str]]) -> None:
        self._source, self._paths = source, paths

    def __len__(self) -> int:
        return len(self._source)

    def __getitem__(self, row: Any) -> Any:
        return _select(self._source[row], self._paths)


def list_inputs(preprocessing: Mapping[str, Any]) -> list[str] | None:
    """Returns the arrays, before padding, that training gave the model, if known."""
    if (call := read_call(preprocessing.get(CALL))) is None:
        return None
    used = set(jax.tree.leaves(call))
    forms = read_forms(preprocessing)
    return [name for name in forms if used & {*jax.tree.leaves(add_masks(name, forms))}]


def open_like_training(
    source: Any, preprocessing: Mapping[str, Any]
) -> TreeInputs | None:
    """Finds the model's inputs where training had them. Returns None if they lack."""
    names, forms = list_inputs(preprocessing), read_forms(preprocessing)
    if not names:
        return None
    full_paths = {name: name.split("/") for name in names}
    # Without its targets, an example may be just what was its first part.
    options = [full_paths]
    if len({path[0] for path in full_paths.values()}) == 1:
        options.append({name: path[1:] for name, path in full_paths.items()})
    by_example = is_map_style(source, is_list_of_rows=True) and len(source) > 0
    for paths in options:
        found = _select(source[0] if by_example else source, paths)
        if found is None or not all(
            _count_dims(found[name]) == forms[name].num_dims + (not by_example)
            for name in names
        ):
            continue
        selected = _Selection(source, paths) if by_example else found
        rows = _open(selected, {name: name for name in names}, forms)
        call = read_call(preprocessing[CALL])
        return _make_inputs(rows, forms, lambda model, call=call: call)  # type: ignore[misc]
    return None


def _select(tree: Any, paths: Mapping[str, Sequence[str]]) -> dict[str, Any] | None:
    """Returns the parts of a tree at the paths, or None if one is missing."""
    found = {}
    for name, path in paths.items():
        node = tree
        for key in path:
            children = {str(k): x for k, x in (list_children(node) or {}).items()}
            if (match := _find_name(key, children)) is None:
                return None
            node = children[match]
        found[name] = node
    return found


def _count_dims(value: Any) -> int:
    """Like `np.ndim`, but also for lists of varying length. -1 for a dict."""
    if isinstance(value, Mapping):
        return -1
    if not is_table(value) and hasattr(value, "to_numpy"):  # a column of a table
        value = np.asarray(value)
    is_nested = (
        isinstance(value, list | tuple) or str(getattr(value, "dtype", "")) == "object"
    )
    if not is_nested or not len(value):
        return len(getattr(value, "shape", np.shape(value)))
    return 1 + max(map(_count_dims, value[:8]))


def is_tree(source: Any, preprocessing: Mapping[str, Any]) -> bool:
    """Returns whether `source` is more than one array, if training does not tell."""
    if isinstance(source, Mapping):
        return True
    if not isinstance(source, list | tuple):
        return is_map_style(source)
    if source and isinstance(source[0], Mapping):
        return True
    if isinstance(source, tuple) and source:  # The parts of a batch, or rows?
        first = next(iter(read_forms(preprocessing).values()), None)
        if first is not None and _count_dims(source[0]) > first.num_dims:
            return True
        if len(list_inputs(preprocessing) or ()) > 1:
            return True
    try:  # Rows of numbers are one array.
        np.shape(source)
    except ValueError:
        return True
    return False


def open_tree(
    source: Any, preprocessing: Mapping[str, Any], forward: Forward | None
) -> TreeInputs:
    """Opens a tree or a map-style dataset, for `forward` or the model's signature.

    Arrays with a name that training had get their padding and their types of then.

    Raises:
        DataError: If the examples cannot be read, or do not fit the signature.
    """
    try:
        template = find_template(source, "`inputs`")
    except ValueError as error:
        raise DataError(str(error)) from error
    names = jax.tree.leaves(template)
    forms = {
        found: form
        for name, form in read_forms(preprocessing).items()
        if (found := _find_name(name, names)) is not None
    }
    if forward is None:
        # These are the model's arguments, which the loss may have made in other types.
        is_positional = type(template) in (tuple, list)
        forms = {
            name: form if form.dtype == "bool" else form._replace(dtype=None)
            for name, form in forms.items()
            if not is_positional or name == names[0]
        }
    rows, padded = _open(source, template, forms), add_masks(template, forms)
    inputs = _make_inputs(rows, forms, lambda model: _match_signature(model, padded))
    if forward is None:
        return inputs
    return inputs._replace(
        apply=lambda model, arrays: forward(model, unflatten_batch(padded, arrays))
    )


def _open(source: Any, template: Template, forms: Forms) -> Rows:
    try:
        return open_rows(source, template, forms, "`inputs`")
    except ValueError as error:
        raise DataError(str(error)) from error


def _make_inputs(
    rows: Rows, forms: Forms, find_call: Callable[[Any], Template]
) -> TreeInputs:
    def read(part: slice) -> Any:
        try:
            arrays = rows.read(np.arange(rows.count)[part])
        except ValueError as error:
            raise DataError(str(error)) from error
        return {
            name: cast_like(x, f"`{name}`", forms.get(name.removesuffix("/values")))
            for name, x in arrays.items()
        }

    def apply(model: Any, arrays: Any) -> Any:
        args, kwargs = unflatten_batch(find_call(model), arrays)
        return model(*args, **kwargs)

    return TreeInputs(rows.count, read, apply)


def cast_like(array: Any, name: str, form: ArrayForm | None) -> Any:
    """Casts to the type that an array had in training, or else only to JAX's width."""
    dtype = jax.numpy.dtype((form and form.dtype) or array.dtype)
    if dtype.kind in "iu" and array.dtype.kind == "f":
        dtype = array.dtype  # A feature may have been whole only by chance.
    return cast_array(array, name, choose_dtypes({name: dtype})[name])


def _find_name(name: str, names: Any) -> str | None:
    head, slash, rest = name.partition("/")
    aliases = (name, _ALIASES.get(head, head) + slash + rest)
    return next((alias for alias in aliases if alias in names), None)


def _match_signature(model: Any, template: Template) -> Template:
    """Returns `(args, kwargs)` by the names or the number of the model's arguments."""
    if not callable(model):
        raise DataError(f"`{type(model).__name__}` has no `__call__`: {FORWARD_ADVICE}")
    signature = read_signature(model.__call__)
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
