"""Interprets targets: class indices, the model's output width and class weights.

Class labels may be integers, integer-valued floats or one-hot vectors, and may have a
trailing dim of size 1. Their shapes are validated before the model is built. Their
values are only seen inside the compiled loss, which cannot raise, so an invalid label
makes the loss NaN.
"""

import math
from collections import Counter
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.data import Arrays
from diamond.dsl.vocabulary.losses import CrossEntropy, has_numeric_targets
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.readers.arrays import is_one_hot
from diamond.runtime.core.data.sites.dataset import SiteDataset

INVALID_CLASS = -(2**31)  # marks an invalid target, whose loss becomes NaN


def to_classes(
    targets: jax.Array, logits_shape: tuple[int, ...], ignore: int | None = None
) -> jax.Array:
    """Converts targets in any supported encoding to class indices.

    Args:
        targets: Labels of shape `[examples, ...]` or `[examples, ..., 1]`, or one-hot
            vectors with the shape of the logits.
        logits_shape: Unsharded shape of the logits, `[examples, ..., classes]`.
        ignore: Label that is passed through even if it is out of range.

    Returns:
        Integers of shape `[examples, ...]`, with `INVALID_CLASS` for invalid targets.

    Raises:
        ValueError: If the shapes do not match.

    Example:
        >>> to_classes(jnp.array([[0.0], [2.0]]), (2, 3)).tolist()
        [0, 2]
        >>> to_classes(jnp.array([[1, 0, 0], [0, 0, 1]]), (2, 3)).tolist()
        [0, 2]
    """
    label_shape, num_classes = logits_shape[:-1], logits_shape[-1]
    if targets.shape == logits_shape and num_classes > 1:
        is_valid_row = jnp.all((targets == 0) | (targets == 1), axis=-1)
        is_valid_row &= jnp.sum(targets != 0, axis=-1) == 1
        return jnp.where(is_valid_row, jnp.argmax(targets, axis=-1), INVALID_CLASS)
    if targets.shape == (*label_shape, 1):
        targets = targets[..., 0]
    if targets.shape != label_shape:
        raise ValueError(
            f"outputs have shape {logits_shape} and targets {targets.shape}, but "
            f"`cross_entropy` needs classes of shape {label_shape}, or one-hot "
            "targets; use `binary_cross_entropy` for several labels per example, and "
            "`mean_squared_error` for regression"
        )
    classes = targets.astype(jnp.int32)
    is_valid = (classes >= 0) & (classes < num_classes)
    if ignore is not None:
        is_valid |= classes == ignore
    if jnp.issubdtype(targets.dtype, jnp.floating):
        # The cast would silently truncate a label such as 1.5.
        is_valid &= classes == targets
    return jnp.where(is_valid, classes, INVALID_CLASS)


def count_outputs(
    scheme: Scheme,
    shapes: dict[str, jax.ShapeDtypeStruct],
    num_classes: int | None,
    *,
    is_user_loss: bool,
) -> int:
    """Returns the output width that a built-in model needs for the data.

    Args:
        scheme: Training configuration with the model and the loss.
        shapes: Shapes and dtypes of a batch.
        num_classes: Class count or vocabulary size of the data, if it has one.
        is_user_loss: Whether the loss is user-defined, which affects only errors.

    Raises:
        ValueError: If the targets are incompatible with the loss or the model.
    """
    model, loss = scheme.model, scheme.train.loss
    if has_numeric_targets(loss):
        if isinstance(model, Transformer):
            raise ValueError(
                f"`{term_name(loss)}` cannot be combined with `transformer`, which "
                "predicts tokens: use `cross_entropy`"
            )
        return math.prod(shapes["y"].shape[1:])
    has_unsupported_tokens = are_tokens(shapes) and not isinstance(model, Transformer)
    if num_classes is None or has_unsupported_tokens:
        raise ValueError(
            _explain_bad_targets(scheme, shapes["y"], num_classes, is_user_loss)
        )
    if not isinstance(model, Transformer) or model.vocabulary is None:
        return num_classes
    if num_classes > model.vocabulary:
        if scheme.train.pretrained and hasattr(scheme.data, "tokenizer"):
            return num_classes  # `start_from_weights` adds rows for the added tokens.
        raise ValueError(
            f"the data has {num_classes} tokens, but `transformer` has "
            f"`vocabulary = {model.vocabulary}`: increase it to at least {num_classes}"
        )
    # An explicit vocabulary, e.g. of a pretrained model, may exceed the data's.
    return model.vocabulary


def _explain_bad_targets(
    scheme: Scheme,
    targets: jax.ShapeDtypeStruct,
    num_classes: int | None,
    is_user_loss: bool,
) -> str:
    """Returns the error message for targets that are not one class per example."""
    if num_classes is None and scheme.data is None and targets.dtype.kind in "iu":
        return "cannot infer the number of classes: pass `classes` to `diamond.dataset`"
    name = scheme.data.targets if isinstance(scheme.data, Arrays) else "y"
    dims = ", ".join(["rows", *map(str, targets.shape[1:])])
    shape_text = f"`{name}` has shape [{dims}]"
    if is_user_loss:
        return (
            "cannot infer the output width of a built-in model for a user-defined "
            f"loss: {shape_text} and does not contain one class per example; use a "
            "plugin model, or pass `model` from Python"
        )
    hint = "use `binary_cross_entropy` for several labels, 0 or 1, per example"
    if num_classes is None:
        return (
            f"`cross_entropy` needs one class per example, but {shape_text} and type "
            f"{targets.dtype}, and its values are not classes: store classes as "
            f"integers, starting at 0; use `mean_squared_error` for regression; {hint}"
        )
    return (
        f"{shape_text}, an integer for each input, so `cross_entropy` treats them as "
        f"tokens, which only `transformer` supports; {hint}"
    )


def are_tokens(shapes: dict[str, jax.ShapeDtypeStruct]) -> bool:
    """Returns whether `x` and `y` are both integer arrays `[batch, length]`."""
    x, y = shapes["x"], shapes["y"]
    are_integers = all(jnp.issubdtype(s.dtype, jnp.integer) for s in (x, y))
    return are_integers and x.shape == y.shape and len(x.shape) == 2


def balance_classes(train: Train, data: Dataset | None) -> Train:
    """Resolves `weights = balanced` in `train.loss` to one weight per class.

    As in scikit-learn, class c gets the weight `n / (C * n_c)`, for n training examples
    in C classes. Other losses are returned unchanged.

    Raises:
        ValueError: If the dataset does not support counting its classes.
    """
    loss = train.loss
    if not isinstance(loss, CrossEntropy) or loss.weights != "balanced":
        return train
    if isinstance(data, SiteDataset) and any(site.by_class for site in data.counts):
        # Federated data may be in other processes, which share only their counts.
        totals = sum((Counter(site.by_class) for site in data.counts), Counter[int]())
        counts = np.array([totals[label] for label in range(data.num_classes or 0)])
    elif isinstance(data, ArrayDataset):
        targets = np.asarray(data.arrays["y"][data.train_rows])
        if is_one_hot(targets):
            targets = np.argmax(targets, axis=-1)
        classes = targets[targets != loss.ignore].astype(np.int64).ravel()
        counts = np.bincount(classes, minlength=data.num_classes or 0)
    else:
        raise ValueError(
            "`weights = balanced` needs all training examples to count the classes, "
            "but this data only has batches or tokens: use one number per class, such "
            "as `weights = [1, 2.5]`"
        )
    # A class without examples gets the weight of a class with one example.
    weights = counts.sum() / (len(counts) * np.maximum(counts, 1))
    return replace(train, loss=replace(loss, weights=tuple(weights.tolist())))
