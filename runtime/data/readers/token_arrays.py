"""Gives `labels` and `attention_mask` the meaning that they have in `transformers`.

In Hugging Face's `transformers`, the labels of a language model are a copy of the
inputs, and the model shifts them by one position. Diamond's targets are already the
next tokens, so such labels are shifted when they are read. Diamond's models also take
no mask, so padding is moved or marked instead.
"""

from typing import Any

import numpy as np

from diamond.dsl.vocabulary.hub.imported import Imported
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.data.blocks import BlockRows
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.options import ReadOptions
from diamond.runtime.failures import DataError
from diamond.runtime.system.notes import as_warning

LABELS, MASK = "labels", "attention_mask"
IGNORE = "`loss = cross_entropy(ignore = -100)`"


def align_tokens(
    x: Any, y: Any, mask: Any, name: str, options: ReadOptions
) -> tuple[Any, Any]:
    """Returns the inputs `x` and targets `y` in the form that Diamond's models take.

    `name` is the name of the targets' array, since only `labels` are ever shifted.
    """
    model, loss, log = options.model, options.loss, options.log
    has_tokens = len(x.shape) == 2 and x.dtype.kind in "iu" and len(x)
    # A user's loss may shift and mask in its own way.
    is_known = isinstance(loss, CrossEntropy) or x.shape != y.shape
    if not (has_tokens and is_known and isinstance(model, Transformer | Imported)):
        if mask is not None:
            log(as_warning(f"the model does not get `{MASK}`: use `diamond.dataset`"))
        return x, y
    if mask is not None and mask.shape == (len(x), x.shape[1] + 1):
        # The mask belongs to the tokens as they were before the user shifted them.
        mask = mask[:, :-1]
    if mask is not None and (mask.shape != x.shape or not np.isin(mask, (0, 1)).all()):
        raise DataError(f"`{MASK}` must have a 0 or a 1 for each token of the inputs")
    if x.shape != y.shape:  # An imported classifier takes -1 for padding.
        return x if mask is None else np.where(mask, x.astype(np.int32), -1), y
    ignore = loss.ignore if isinstance(loss, CrossEntropy) else None
    shifts = _needs_shift(x, y, name, ignore, log, options.is_private)
    if mask is not None and (shifts or np.any(mask[:, 1:] > mask[:, :-1])):
        if np.count_nonzero(np.diff(mask, prepend=0, append=0), axis=1).max() > 2:
            raise DataError(f"`{MASK}` has zeros amid a row's tokens: pad at its ends")
        if np.any(y[mask == 0] != ignore):
            raise DataError(
                f"`{name}` counts targets where `{MASK}` is 0: set them to -100, and "
                f"use {IGNORE}"
            )
        # No token attends to a later one, so padding on the right needs no mask.
        order = np.argsort(mask == 0, axis=1, kind="stable")
        x, y = (np.take_along_axis(array, order, 1) for array in (x, y))
    if shifts:
        y = np.column_stack([y[:, 1:].astype(np.int32), np.full(len(y), ignore, "i4")])
    return x, y


def _needs_shift(
    x: Any, y: Any, name: str, ignore: int | None, log: LogFn, is_private: bool
) -> bool:
    """Returns whether the targets are `labels` that still have to be shifted.

    The values decide, since some users have shifted their `labels` themselves.
    """
    is_lazy = isinstance(y, BlockRows)
    if is_lazy or isinstance(x, BlockRows):
        x, y = (array[np.arange(min(len(x), 256))] for array in (x, y))
    counts = (y >= 0) & (y != ignore)
    same, following = counts & (y == x), (counts & (y == np.roll(x, -1, 1)))[:, :-1]
    are_inputs = same.sum() > counts.sum() / 2 and same[:, :-1].sum() > following.sum()
    # Labels may differ from the inputs by one token value, such as an end token in
    # place of padding. More differences mean that the model is to learn them, as in
    # masked language modelling.
    if name != LABELS or not are_inputs or len(np.unique(y[counts & ~same])) > 1:
        if is_private and name == LABELS and _is_close_call(y, counts, same, following):
            raise DataError(
                f"`{LABELS}` nearly copies the inputs, so a single row could decide "
                "whether all rows are shifted by one token, which `privacy` cannot "
                "hide: mend the rows whose labels differ from their tokens, or store "
                "the targets as they are to be trained, under another name"
            )
        if are_inputs or (name == LABELS and following.sum() < counts.sum() / 2):
            warning = as_warning(
                f"the targets `{name}` are not the next tokens, and are "
                f"trained as they are: only `{LABELS}` that copy the inputs are shifted"
            )
            log(warning)
        return False
    if is_lazy:
        raise DataError(f"`{name}` is too large to shift: store the next tokens in it")
    if ignore is None:
        raise DataError(f"`{name}` has no target for the last token: use {IGNORE}")
    log(f"`{name}` is shifted by one token, as in `transformers`")
    return True


def _is_close_call(y: Any, counts: Any, same: Any, following: Any) -> bool:
    """Returns whether labels that are not shifted might be, if one row were replaced.

    A private run refuses such labels. Two data sets that differ in one row, and that
    it both accepts, are then shifted alike.

    Args:
        y: The labels, `[rows, tokens]`.
        counts: Marks those that are not ignored.
        same: Marks those that equal their input.
        following: Marks those that equal the next input.
    """
    # One row can add its length to one side of a comparison, and take it off the other.
    margin = 2 * y.shape[1]
    may_be_inputs = (
        same.sum() + margin > counts.sum() / 2
        and same[:, :-1].sum() + margin > following.sum()
    )
    # If both halves of the rows have several changed labels, no one row has them all.
    changed = (y[half::2][(counts & ~same)[half::2]] for half in (0, 1))
    return may_be_inputs and any(len(np.unique(values)) <= 1 for values in changed)
