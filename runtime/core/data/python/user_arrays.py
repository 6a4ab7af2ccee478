"""Converts the columns that a Python program supplies to arrays, and pads sequences.

A *template* is the structure of the user's batch, with a name in the place of each
array. The *form* of an array records how it is read, such as the length to which it is
padded. A run stores the forms, so that `predict` reads new inputs alike.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.step.batch_tree import (
    PAIR_NAMES,
    Template,
    is_table,
    list_children,
)
from diamond.dsl.diagnostics.wording import join_words, shorten
from diamond.runtime.core.data.dataset import Batch

FORMS = "arrays"  # A run's preprocessing has the `Forms` under this key.
Examples = list[tuple[int, Any]]  # Each entry is an example's row number and its array.


class Padded(NamedTuple):
    """Sequences of varying length in a batch of `diamond.dataset(pad_to=...)`.

    Attributes:
        values: The sequences followed by zeros, `[examples, length, ...]`.
        mask: Booleans `[examples, length]`, which are False for the padding.
    """

    values: Any
    mask: Any


class ArrayForm(NamedTuple):
    """How a run reads one of the user's arrays. `predict` reads new ones alike.

    Attributes:
        length: The length to which sequences are padded, or None.
        columns: The order of the columns, if the array is made from a data frame.
        dtype: The name of its type, before any narrowing to 32 bits.
        num_dims: The number of dims of one example.
    """

    length: int | None = None
    columns: Sequence[str] = ()
    dtype: str | None = None
    num_dims: int = 0


Forms = Mapping[str, ArrayForm]


def read_forms(preprocessing: Mapping[str, Any]) -> dict[str, ArrayForm]:
    """Returns the forms that a run has stored. Only `diamond.dataset` gives any."""
    return {name: ArrayForm(**x) for name, x in preprocessing.get(FORMS, {}).items()}


def complete_forms(forms: Forms, sample: Batch) -> dict[str, ArrayForm]:
    """Returns the forms with the type and the number of dims that `sample` has."""
    arrays = {n: sample[jax.tree.leaves(add_masks(n, forms))[0]] for n in forms}
    return {
        name: forms[name]._replace(dtype=array.dtype.name, num_dims=array.ndim - 1)
        for name, array in arrays.items()
    }


def make_forms(
    template: Template, pad_to: Mapping[Any, int] | None, columns: Mapping[str, Any]
) -> Forms:
    """Returns how to read each array, given the argument `pad_to` and any columns."""
    names = jax.tree.leaves(template)
    if not isinstance(pad_to, Mapping | None):
        raise ValueError(
            f'`pad_to` names arrays: write `pad_to={{"{names[0]}": {pad_to}}}`'
        )
    lengths = {}
    for key, length in (pad_to or {}).items():
        name = str(key) if str(key) in names else PAIR_NAMES.get(str(key))
        if name not in names:
            known = join_words(names, "and")
            raise ValueError(f"`pad_to` names `{key}`, but the data has {known}")
        if not isinstance(length, int | np.integer) or length < 1:
            raise ValueError(f"`pad_to` needs a length for `{key}`, not {length!r}")
        lengths[str(name)] = int(length)
    return {
        name: ArrayForm(lengths.get(name), _list_columns(columns.get(name)))
        for name in names
    }


def _list_columns(table: Any) -> list[str]:
    return [str(key) for key in list_children(table) or ()] if is_table(table) else []


def order_columns(name: str, table: Any, form: ArrayForm | None) -> Any:
    """Orders a data frame's columns as in training. Arrays pass unchanged."""
    if not is_table(table) or form is None or not form.columns:
        return table
    keys = {str(key): key for key in list_children(table) or ()}
    if missing := [column for column in form.columns if column not in keys]:
        raise ValueError(f"`{name}` lacks {join_words(missing, 'and')} of its columns")
    selection = [keys[column] for column in form.columns]
    return (
        table.select(selection) if hasattr(table, "column_names") else table[selection]
    )


def add_masks(template: Template, forms: Forms) -> Template:
    """Returns the template with values and a mask in place of each padded array."""
    if isinstance(template, dict):  # `jax.tree.map` would sort a table's columns.
        return {key: add_masks(part, forms) for key, part in template.items()}
    padded = {name for name, form in forms.items() if form.length}
    return jax.tree.map(lambda x: _name_parts(x) if x in padded else x, template)


def _name_parts(name: str) -> Padded:
    return Padded(f"{name}/values", f"{name}/mask")


def convert_columns(
    columns: Mapping[str, Any], forms: Forms, rows: Sequence[int] | None = None
) -> Batch:
    """Converts columns to NumPy arrays of the types that they have.

    Args:
        columns: Arrays, or sequences with one entry per example.
        forms: How to read them. A padded column becomes values and a mask.
        rows: The number by which errors name each example. By default, its position.

    Raises:
        ValueError: If a column is not numeric, or its examples do not fit one shape.

    Example:
        >>> forms = {"a": ArrayForm(length=3)}
        >>> convert_columns({"a": [[7], [8, 9]]}, forms)["a/values"].tolist()
        [[7, 0, 0], [8, 9, 0]]
    """
    batch: Batch = {}
    for name, column in columns.items():
        column = order_columns(name, column, forms.get(name))
        if name in forms and (length := forms[name].length):
            padded = _pad(name, _convert_each(name, column, rows), length)
            batch.update(zip(_name_parts(name), padded, strict=True))
        elif (array := _to_numbers(column)) is not None:
            batch[name] = array
        else:
            batch[name] = _stack(name, _convert_each(name, column, rows))
    return batch


def _to_numbers(value: Any) -> Any:
    """Returns an array of booleans or real numbers, or None if `value` is not one."""
    try:
        array = np.asarray(value)
        # pandas gives objects for mixed and nullable columns.
        if array.dtype == object:
            array = np.asarray(array.tolist())
    except ValueError, TypeError, RuntimeError:
        # The lengths vary, or the value is something like a tensor on a GPU.
        return None
    # NumPy does not know that types such as bfloat16 are numbers.
    is_number = jax.numpy.issubdtype(array.dtype, np.number) or array.dtype == bool
    if not is_number or array.dtype.kind == "m":
        return None
    return array if array.dtype.isnative else array.astype(array.dtype.newbyteorder())


def _convert_each(name: str, column: Any, rows: Sequence[int] | None) -> Examples:
    """Converts a column's examples separately."""
    if hasattr(column, "to_pylist"):  # The column is one of Arrow.
        column = column.to_pylist()
    elif hasattr(column, "columns") or hasattr(column, "to_numpy"):
        column = column.to_numpy()
    if isinstance(column, str) or not hasattr(column, "__len__"):
        raise ValueError(_explain_value(f"`{name}`", column))
    examples = []
    for row, value in zip(
        range(len(column)) if rows is None else rows, column, strict=True
    ):
        if (array := _to_numbers(value)) is None:
            raise ValueError(_explain_value(f"`{name}` of example {row}", value))
        examples.append((row, array))
    return examples


def _explain_value(place: str, value: Any) -> str:
    """Returns the error message for a value that is no array of numbers."""
    advice = "convert it to a NumPy array of numbers with one shape"
    if value is None or type(value).__name__ in ("NAType", "NaTType"):
        advice = "fill in the missing values, or drop their examples"
    elif isinstance(value, str | bytes):
        advice = "encode texts as numbers, or leave them out"
    elif isinstance(value, np.generic):
        value = value.item()
    return f"{place} is {shorten(' '.join(repr(value).split()), 60)}: {advice}"


def _stack(name: str, examples: Examples) -> Any:
    first_row, first = examples[0]
    for row, array in examples:
        if array.shape != first.shape:
            advice = "resize the examples to one shape"
            if array.ndim == first.ndim and array.shape[1:] == first.shape[1:]:
                longest = max(len(x) for _, x in examples if x.ndim)
                advice = f'pad them to a length, as in `pad_to={{"{name}": {longest}}}`'
            raise ValueError(
                f"`{name}` has shape {first.shape} in example {first_row} and "
                f"{array.shape} in example {row}: {advice}"
            )
    return np.stack([array for _, array in examples])


def _pad(name: str, examples: Examples, length: int) -> Padded:
    """Pads sequences with zeros to `length`, and refuses longer ones."""
    # Empty sequences are not consulted, since an empty list shows neither a type nor
    # further dims.
    filled = [(row, array) for row, array in examples if array.size] or examples
    first_row, first = filled[0]
    for row, array in filled:
        if not array.ndim or array.shape[1:] != first.shape[1:]:
            raise ValueError(
                f"`{name}` has shape {first.shape} in example {first_row} and "
                f"{array.shape} in example {row}, but `pad_to` pads only the first dim "
                "of a sequence"
            )
        if len(array) > length:
            longest = max(len(x) for _, x in filled if x.ndim)
            raise ValueError(
                f"`{name}` of example {row} has length {len(array)}, but `pad_to` is "
                f"{length}: shorten the examples, or pad to at least {longest}"
            )
    dtype = np.result_type(*{array.dtype for _, array in filled})
    values = np.zeros((len(examples), length, *first.shape[1:]), dtype)
    mask = np.zeros(values.shape[:2], bool)
    for position, (_, array) in enumerate(examples):
        if array.size:
            values[position, : len(array)], mask[position, : len(array)] = array, True
    return Padded(values, mask)
