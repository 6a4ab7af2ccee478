"""Compares a row with PyTorch's operator: shapes, types, values and gradients.

    assert_matches("add.Tensor", x, y, alpha=2)

Arguments are those of the ATen schema, with NumPy's arrays and dtypes for PyTorch's.
"""

import functools
import inspect
import keyword
import zlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.runtime.core.models.example_keys import make_example_keys
from diamond.runtime.extensions.external_models.graphs.operators import table
from diamond.runtime.extensions.external_models.graphs.operators.table import find_row

DROPPED = {"device", "layout", "pin_memory", "memory_format", "non_blocking"}
DROPPED |= {"generator"}


class Random(np.random.Generator):
    def __init__(self, name, dtype=np.float32):
        super().__init__(np.random.PCG64(zlib.crc32(name.encode())))
        self.dtype = dtype

    def floats(self, *shape):
        return np.asarray(self.normal(size=shape), self.dtype)

    def ties(self, *shape):
        return self.floats(*shape).round()

    def sizes(self, count, low=1, high=4):
        return self.integers(low, np.add(high, 1), count).tolist()


def import_torch():
    return pytest.importorskip("torch", reason="needs torch")


def find_operator(name):
    packet, _, overload = name.partition(".")
    return getattr(getattr(import_torch().ops.aten, packet), overload or "default")


def bind(operator, args=(), kwargs=None):
    """Returns all arguments of an operator, under the names that its row gets."""
    schema = operator._schema.arguments
    given = dict(zip((a.name for a in schema), args, strict=False)) | (kwargs or {})
    names = {"self": "x", "input": "x"} | {k: f"{k}_" for k in keyword.kwlist}
    return {
        names.get(a.name, a.name): given.get(a.name, a.default_value)
        for a in schema
        if a.name not in DROPPED
    }


def make_draw(first=0, count=1):
    key = make_example_keys(jnp.array([0, 7], "uint32"), first, count)
    return lambda sample, shape: sample(key, shape)


def supply(name, **given):
    """Returns a row with the arguments that the interpreter adds."""
    function, given = (
        table.find_row(name) or table.find_row(f"{name}.default"),
        {"draw": make_draw(), "axes": ()} | given,
    )
    wanted = given.keys() & inspect.signature(function).parameters
    return functools.partial(function, **{key: given[key] for key in wanted})


def split_arguments(name, values):
    pairs = list(zip(find_operator(name)._schema.arguments, values, strict=False))
    named = {formal.name: x for formal, x in pairs if formal.kwarg_only}
    return values[: len(values) - len(named)], named


def to_torch(value):
    torch = import_torch()
    if isinstance(value, np.dtype):
        return getattr(torch, value.name)
    return torch.tensor(value) if isinstance(value, np.ndarray) else value


def assert_matches(name, *args, gradients=True, results=None, tol=1e-5, **kwargs):
    """Runs both. A number for `results` or `gradients` compares only the first ones."""
    torch, operator = import_torch(), find_operator(name)
    row = find_row(operator.__name__)
    leaves, tree = jax.tree.flatten((args, kwargs))
    arrays = {i: x for i, x in enumerate(leaves) if isinstance(x, np.ndarray)}
    floats = {i: x for i, x in arrays.items() if x.dtype.kind == "f"}
    floats = floats if gradients is True else dict(list(floats.items())[:gradients])
    tensors = [to_torch(x) for x in leaves]
    inputs = [tensors[i].requires_grad_() for i in floats]
    torch_args, torch_kwargs = tree.unflatten(tensors)
    outputs = operator(*torch_args, **torch_kwargs)
    outputs = outputs if isinstance(outputs, tuple | list) else [outputs]
    outputs = [torch.as_tensor(y) for y in outputs[:results]]
    random = np.random.default_rng(0)
    weights = [random.normal(size=y.shape).astype(np.float32) for y in outputs]
    loss = sum(
        (y * to_torch(w)).sum().real for y, w in zip(outputs, weights, strict=True)
    )
    if loss.requires_grad:
        loss.backward()
    expected = outputs + [
        torch.zeros_like(x) if x.grad is None else x.grad for x in inputs
    ]

    def run(floats, arrays):
        values = dict(enumerate(leaves)) | arrays | floats
        got = row(**bind(operator, *tree.unflatten(values.values())))
        got = list(got if isinstance(got, tuple | list) else [got])[:results]
        assert [np.shape(y) for y in got] == [w.shape for w in weights], call
        return sum((y * w).sum().real for y, w in zip(got, weights, strict=True)), got

    call = f"{name}{args} {kwargs}"
    grads, got = jax.jit(jax.grad(run, has_aux=True))(floats, arrays)
    for i, (ours, theirs) in enumerate(
        zip([*got, *grads.values()], expected, strict=True)
    ):
        theirs = theirs.numpy(force=True)
        place = f"result {i}" if i < len(got) else f"gradient {i - len(got)}"
        message = f"{place} of {call}"
        assert ours.dtype == jax.dtypes.canonicalize_dtype(theirs.dtype), message
        np.testing.assert_allclose(ours, theirs, tol, tol, err_msg=message)
