"""Each row against PyTorch's operator, on seeded arguments that are full of ties."""

import inspect
import math
import zlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    SUPPLIED,
    find_row,
)
from tests.runtime.extensions.external_models.graphs.aten import (
    assert_matches,
    bind,
    find_operator,
    import_torch,
)

FLOAT, INT, BYTE, BOOL = map(np.dtype, ("float32", "int32", "uint8", "bool"))
END = 2**63 - 1
KINKS = np.array([-100, -3, -1, -0.5, 0, 0.5, 1, 1.5, 2.5, 3, 6, 100], FLOAT)
SPECIAL = np.array([np.nan, np.inf, -np.inf, 0, 1], FLOAT)


class Sample:
    """Tensors of the shape (2, 3, 4), unless another is asked for."""

    def __init__(self, name, seed):
        self.random = np.random.default_rng([zlib.crc32(name.encode()), seed])
        self.x, self.y = self.floats(2, 3, 4), self.floats(3, 1)
        self.tied = self.x.round()
        self.scalar = self.floats()
        self.i, self.j = self.index(9, 2, 3, 4) - 4, self.index(3, 3, 1) + 1
        self.byte = self.index(256, 2, 3, 4).astype(BYTE)
        self.mask = self.index(2, 2, 3, 4) > 0
        self.unit = self.random.uniform(0.1, 0.9, (2, 3, 4)).astype(FLOAT)
        self.z = self.x + 1j * self.unit
        self.order = self.random.permuted(np.tile(np.arange(4), (2, 2, 1)), axis=2)

    def floats(self, *shape):
        return self.random.normal(size=shape).astype(FLOAT)

    def index(self, end, *shape):
        return self.random.integers(end, size=shape)


# For each group of operators its calls. A call is a tuple of arguments or a single one,
# and a dict at its end holds keywords.
CALLS = {
    "acos asin atanh erfinv": lambda s: [s.unit, -s.unit],
    "acosh log log10 log1p log2 sqrt rsqrt reciprocal lgamma digamma": lambda s: [
        s.unit + 1,
        s.j,
    ],
    "asinh atan cos cosh sin sinh sinc tan tanh exp exp2 expm1 erf erfc": lambda s: [
        s.unit,
        s.tied,
        s.i,
    ],
    "abs neg sign ceil floor trunc round relu sigmoid hardtanh": lambda s: [
        s.x,
        KINKS,
        s.i,
    ],
    "mish hardsigmoid hardswish elu celu softplus leaky_relu": lambda s: [s.x, KINKS],
    "alias clone lift_fresh_copy detach sym_numel": lambda s: [s.x, s.mask],
    "isinf isnan logical_not relu hardtanh abs max argmax sort": lambda s: [
        (SPECIAL, {"gradients": False})
    ],
    "bitwise_not logical_not": lambda s: [s.i, s.mask],
    "round.decimals": lambda s: [(s.x, {"decimals": 1})],
    "elu": lambda s: [(KINKS, 0.5, 2, 3)],
    "celu leaky_relu": lambda s: [(KINKS, 0.3)],
    "softplus": lambda s: [(KINKS, 2, 3)],
    "hardtanh clamp": lambda s: [(KINKS, 0, 6), (s.i, -1.0, 2.0)],
    "clamp": lambda s: [
        (KINKS, None, 1),
        (KINKS, 0),
        (KINKS, 1, -1),
        (KINKS, 1, 1),
        (s.i, 0, END),
    ],
    "clamp.Tensor": lambda s: [
        (s.tied, s.y.round()),
        (s.tied, None, s.y.round()),
        (s.tied, s.y.round(), s.y.round() + 1),
    ],
    "add.Tensor sub.Tensor mul.Tensor div.Tensor fmod.Tensor remainder.Tensor atan2 "
    "maximum minimum": lambda s: [
        (s.x, s.y),
        (s.i, -s.j),
        (s.tied, s.j),
        (s.byte, np.array(3)),
    ],
    "add.Scalar sub.Scalar mul.Scalar div.Scalar remainder.Scalar": lambda s: [
        (s.x, -2),
        (s.i, 1.5),
        (s.i, 3),
    ],
    "add.Tensor sub.Tensor": lambda s: [
        (s.x, s.y, {"alpha": 0.5}),
        (s.x, s.byte, {"alpha": 2}),
    ],
    "add.Tensor mul.Tensor": lambda s: [
        (s.mask, s.x > 0),
        (s.mask, 2),
        (s.z, s.y),
        (s.x, 2**40),
    ],
    "div.Tensor_mode": lambda s: [
        (*pair, {"rounding_mode": mode})
        for pair in ((s.x, s.y), (s.i, s.j), (s.i, -2))
        for mode in (None, "floor", "trunc")
    ],
    "eq.Tensor ne.Tensor lt.Tensor le.Tensor gt.Tensor ge.Tensor logical_and "
    "logical_or logical_xor": lambda s: [(s.tied, s.i), (s.mask, s.x > 0)],
    "eq.Scalar lt.Scalar": lambda s: [(s.i, 0.5), (s.tied, 1), (s.i, END)],
    "bitwise_and.Tensor bitwise_or.Tensor bitwise_xor.Tensor": lambda s: [
        (s.i, s.j),
        (s.mask, s.x > 0),
    ],
    "bitwise_and.Scalar __lshift__.Scalar __rshift__.Scalar": lambda s: [(s.i, 2)],
    "pow.Tensor_Scalar": lambda s: [
        *((s.tied, n) for n in (0, 1, 2.0, 3)),
        (s.unit, -0.5),
        (s.x, -2),
        (s.i, 2),
        (s.i, 2.0),
        (abs(s.tied), 1.5),
    ],
    "pow.Tensor_Tensor": lambda s: [(abs(s.tied), abs(s.y.round())), (s.i, s.j)],
    "pow.Scalar": lambda s: [(10, s.x), (2, s.j), (0, s.unit)],
    "where.self": lambda s: [(s.mask, s.x, s.y), (s.mask, s.i, s.scalar)],
    "complex polar hypot dist": lambda s: [(s.unit, s.y)],
    "abs _conj view_as_real": lambda s: [s.z],
    "view_as_complex": lambda s: [s.floats(3, 2)],
    "binary_cross_entropy": lambda s: (
        [(s.unit, s.unit[::-1].copy(), None, reduction) for reduction in range(3)]
        + [(s.unit.round(), s.mask.astype(FLOAT), s.y, {"gradients": 1})]
    ),
    "sum prod max min any argmax argmin": lambda s: [s.tied, s.j, s.scalar],
    "sum.dim_IntList mean.dim amax amin any.dims": lambda s: [
        (s.tied, [0, -1], True),
        (s.tied, []),
        (s.scalar, [-1]),
    ],
    "sum.dim_IntList any.dims": lambda s: [
        (s.mask, None),
        (s.byte, [1]),
        (s.floats(0, 2), [0]),
    ],
    "sum mean prod": lambda s: [(s.j, {"dtype": FLOAT})],
    "prod.dim_int max.dim min.dim argmax argmin any.dim": lambda s: [
        (s.tied, -1),
        (s.i, 0, True),
        (s.scalar, 0),
    ],
    "cumsum cumprod": lambda s: [
        (s.tied, -1),
        (s.mask, 1),
        (s.byte, 0),
        (s.scalar, 0),
        (s.i, 0, {"dtype": FLOAT}),
    ],
    "var.correction std.correction var_mean.correction std_mean.correction": lambda s: [
        s.x,
        (s.tied, [0], {"correction": 0}),
        (s.x, [0, -1], {"correction": 1.5, "keepdim": True}),
    ],
    "var.dim": lambda s: [
        (s.x, [1]),
        (s.x, None, False, True),
        (s.x, [], {"gradients": False}),  # PyTorch's lacks the division by the count
    ],
    "linalg_vector_norm": lambda s: [
        *((s.tied, p, [0]) for p in (0, 0.5, 1, 2, 3, math.inf, -math.inf)),
        (s.x, -1, None, True),
        s.z,
    ],
    "_cdist_forward": lambda s: [(s.x, s.x[0, :2], p, None) for p in (1, 2, math.inf)],
    "_pdist_forward": lambda s: [(s.x[0, [0, 1, 2, 0]], p) for p in (1, 2)],
    "sort": lambda s: [s.x, (s.x, 1, True), s.scalar],
    "sort.stable": lambda s: [(s.tied, {"stable": True, "descending": True})],
    "topk": lambda s: [(s.x, 2), (s.x, 1, 1, False), (s.scalar, 1)],
    "_fft_r2c": lambda s: [(s.x, [1, 2], n, n != 1) for n in range(3)],
    "_fft_c2c": lambda s: [(s.z, [0, 2], n % 3, n < 3) for n in range(6)],
    "_fft_c2r": lambda s: [(s.z, [2], 0, 7), (s.z, [1, 2], 2, 6)],
    "full": lambda s: [([2], 1), ([], 0.5), ([2], True), ([2], 2.5, {"dtype": INT})],
    "full_like fill.Scalar": lambda s: [(s.x, -math.inf), (s.i, 2.5), (s.mask, 1)],
    "full_like": lambda s: [(s.x, 2, {"dtype": BOOL})],
    "fill.Tensor": lambda s: [(s.x, s.scalar), (s.x, s.index(5))],
    # PyTorch has no gradient for `copy`.
    "copy": lambda s: [(x, s.y, {"gradients": False}) for x in (s.x, s.i)],
    "scalar_tensor": lambda s: [2, (2, {"dtype": INT})],
    "empty.memory_format": lambda s: [[2, 0], ([0], {"dtype": INT})],
    "empty_strided empty_permuted": lambda s: [([2, 0], [1, 0], {"dtype": BOOL})],
    "arange.start_step": lambda s: [
        (0, 5),
        (7, -1, -3),
        (0, 1, 0.3),
        (2, 2),
        (0, 6, 2, {"dtype": FLOAT}),
    ],
    "_to_copy": lambda s: [(s.x, {"dtype": t}) for t in (None, FLOAT, INT, BOOL)],
    "view": lambda s: [(s.x, [4, -1]), (s.scalar, [1])],
    "expand": lambda s: [(s.y, [2, -1, 5]), (s.scalar, [])],
    "permute": lambda s: [(s.x, [-1, 0, 1]), (s.scalar, [])],
    "unsqueeze squeeze.dim": lambda s: [(s.y, 0), (s.y, -1), (s.scalar, 0)],
    "squeeze.dims flip": lambda s: [(s.y, [0, -1]), (s.y, []), (s.scalar, [0])],
    "repeat": lambda s: [(s.y, [2, 2, 3]), (s.y, [0, 1])],
    "diagonal": lambda s: [s.x, (s.x, 1, -1, 1), (s.x, -1, 1, 2)],
    "split_with_sizes": lambda s: [(s.x, [1, 0, 3], -1)],
    "sym_size.int": lambda s: [(s.x, -1)],
    "cat": lambda s: [
        ([s.x, s.i, s.unit], -1),
        ([s.floats(0), s.i], -2),
        ([s.floats(0)], 0),
    ],
    "constant_pad_nd": lambda s: [(s.x, [1, 2, -1, 0], 0.5), (s.mask, [0, 1])],
    "reflection_pad1d replication_pad1d": lambda s: [(s.x, [3, 1]), (s.x, [-1, 2])],
    "reflection_pad2d replication_pad2d": lambda s: [(s.x, [1, 2, 2, 0])],
    "reflection_pad3d replication_pad3d": lambda s: [(s.x[None], [1, 2, 2, 0, 0, 1])],
    "slice.Tensor": lambda s: [
        s.x,
        (s.x, -1, 1, END, 2),
        (s.x, 1, -9, -1),
        (s.x, 1, 2, 1),
    ],
    "slice_scatter": lambda s: [(s.x, s.floats(2, 3, 2), -1, 1, END, 2), (s.x, s.i)],
    "select.int": lambda s: [(s.x, -1, -2), (s.x, 0, 1)],
    "select_scatter": lambda s: [(s.x, s.floats(2, 4), -2, -1)],
    "unfold": lambda s: [(s.x, 1, 2, 1), (s.floats(2, 9), -1, 4, 2)],
    "as_strided": lambda s: [(s.x, [3, 4], [2, 3], 1), (s.x, [], [])],
    # PyTorch gives the gradient to what is overwritten, unlike its `fill_diagonal_`.
    "as_strided_scatter": lambda s: [(s.i, s.j, [3, 1], [5, 1], 2)],
    "gather": lambda s: [(s.x, -2, s.index(3, 2, 5, 3)), (s.scalar, 0, s.index(1))],
    "index_select": lambda s: [
        (s.x, -2, s.index(3, 5)),
        (s.x, 0, s.index(2)),
        (s.scalar, 0, s.index(1, 1)),
    ],
    "index.Tensor": lambda s: [
        (s.x, [None, -s.j]),
        (s.x, [s.index(2, 5), None, s.j]),
        (s.x, [None, s.index(3), s.j]),
    ],
    "index_put": lambda s: [
        (s.x, [None, None, s.order[0, 0, :2] - 4], s.y),
        (s.x, [s.index(2, 5), None, s.j], s.floats(3, 5, 3), True),
        (s.x, [s.mask], s.scalar),
        (s.x, [None, s.y[:, 0] > 0], s.floats(4), True),
        (s.x, [s.mask[..., 0]], s.floats(1, 4)),
        (s.mask, [s.index(2, 3)], np.array(True)),
    ],
    "masked_scatter": lambda s: [
        (s.x, s.mask, s.unit),
        (s.x, s.y > 0, s.unit),
        (s.x, s.y > 9, s.floats(0)),
    ],
    "scatter.src scatter_add": lambda s: [
        (s.x, -1, s.order[..., :3], s.floats(2, 2, 3)),
        (s.i, 2, s.order, -s.i),
        (s.scalar, 0, s.index(1), s.floats()),
    ],
    "scatter.value": lambda s: [(x, 1, s.index(3, 2, 2, 3), 1) for x in (s.x, s.mask)],
    "scatter_reduce.two": lambda s: [
        (x, -2, s.index(3, 2, 3, 4), src, reduce, {"include_self": include})
        for reduce in ("sum", "mean", "prod", "amax", "amin")
        for x, src, include in (
            (s.tied, s.unit.round(), True),
            (s.x, s.tied, False),
            (s.i, -s.i, False),
        )
    ],
}
TESTED = sorted({name for names in CALLS for name in names.split()})
# What each makes of 7 and 2, or of 6.25.
BINARY_SIZES = {"add": 9, "sub": 5, "mul": 14, "floordiv": 3, "truediv": 3.5, "mod": 1}
BINARY_SIZES |= {"pow": 49, "sym_max": 7, "sym_min": 2, "eq": False, "ne": True}
BINARY_SIZES |= {"lt": False, "le": False, "gt": True, "ge": True}
UNARY_SIZES = {"neg": -6.25, "ceil": 7, "floor": 6, "trunc": 6, "sym_int": 6}
UNARY_SIZES |= {"sym_float": 6.25, "sym_sqrt": 2.5}
WITHOUT_ROW = {
    "JAX derives gradients itself": "_adaptive_avg_pool2d_backward avg_pool2d_backward "
    "convolution_backward embedding_dense_backward max_pool2d_with_indices_backward "
    "native_group_norm_backward native_layer_norm_backward",
    "a shape or a number depends on the data": "nonzero _local_scalar_dense",
    "export decomposes it": "adaptive_avg_pool1d avg_pool1d col2im grid_sampler_2d",
    "arrays have no strides": "sym_is_contiguous sym_storage_offset sym_stride.int",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TESTED)
def test_a_row_matches_pytorch(name):
    # PyTorch 2.14 changed the gradient at a bound, and the row follows it.
    is_outdated = name.startswith("clamp") and import_torch().__version__ < "2.14"
    for seed in range(3):
        sample = Sample(name, seed)
        for names, calls in CALLS.items():
            for call in calls(sample) if name in names.split() else ():
                args = list(call) if isinstance(call, tuple) else [call]
                kwargs = args.pop() if isinstance(args[-1], dict) else {}
                kwargs.setdefault("gradients", not is_outdated)
                assert_matches(name, *args, **kwargs)


def test_each_row_is_tested():
    def is_ours(row):
        module = getattr(row, "func", row).__module__
        return module.endswith(("elementwise", "indexing", "reductions", "shapes"))

    tested = {f"{name}.default" for name in TESTED} | {*TESTED, "getitem"}
    tested |= {name.partition(".")[0] for name in TESTED}
    tested |= {f"size_{name}" for name in BINARY_SIZES | UNARY_SIZES}
    assert {name for name, row in OPERATORS.items() if is_ours(row)} - tested == set()


@pytest.mark.slow
def test_each_core_operator_has_a_row_with_all_its_arguments():
    torch = import_torch()
    missing, misfits = set(), set()
    for name in torch._C._dispatch_get_all_op_names():
        if not name.startswith("aten::"):
            continue
        name = name.removeprefix("aten::")
        operator = find_operator(name)
        # Export replaces the operators that write to their arguments.
        if torch.Tag.core not in operator.tags or operator._schema.is_mutable:
            continue
        if not (row := find_row(operator.__name__)):
            missing.add(name)
            continue
        signature = inspect.signature(row)
        supplied = dict.fromkeys(set(SUPPLIED) & set(signature.parameters))
        try:
            signature.bind(**bind(operator), **supplied)
        except TypeError:
            misfits.add(name)
    assert missing == set(" ".join(WITHOUT_ROW.values()).split())
    assert not misfits


def test_sizes_stay_numbers_of_python():
    for name, size in BINARY_SIZES.items():
        assert repr(find_row(f"size_{name}")(x=7, other=2)) == repr(size)
    for name, size in UNARY_SIZES.items():
        assert repr(find_row(f"size_{name}")(x=6.25)) == repr(size)
    assert find_row("getitem")(x=(3, 4), other=1) == 4


@pytest.mark.slow
@pytest.mark.parametrize("outside", [3, -4, -1])
def test_an_index_out_of_range_gives_nan(outside):
    x, index = jnp.ones(3), jnp.array([0, outside])
    for name in ("gather", "index_select"):
        np.testing.assert_array_equal(find_row(name)(x, 0, index), [1, np.nan])
    assert np.isnan(find_row("scatter_add")(x, 0, index, x)).all()
    # Only subscripts count from the end.
    assert np.isnan(find_row("index")(x, [index])[1]) == (outside != -1)
    assert np.isnan(find_row("index_put")(x, [index], 2, False)[0]) == (outside != -1)


@pytest.mark.parametrize(
    ("name", "arguments", "refused"),
    [
        ("div", lambda x: (x, x, "ceil"), "rounding_mode"),
        ("select", lambda x: (x, 0, 12), "index"),
        ("index", lambda x: (x, [x > 0]), "indices"),
        ("index_put", lambda x: (x, [x > 0], x[:2], False), "indices"),
        ("scatter_reduce", lambda x: (x, 0, x.astype(int), x, "median"), "reduce"),
        ("reflection_pad1d", lambda x: (x, [12, 0]), "padding"),
        ("size_mul", lambda x: ([1], 2), "x"),
        ("size_mul", lambda x: (2, 2**64), "other"),
    ],
)
def test_an_unsupported_argument_is_named(name, arguments, refused):
    with pytest.raises(ValueError, match=f"`{refused}`"):
        jax.eval_shape(lambda x: find_row(name)(*arguments(x)), KINKS)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("arange.start_step", lambda x: (1, len(x), 2, None)),
        ("repeat", lambda x: (x[:1], [len(x)])),
        ("replication_pad1d", lambda x: (x[:2], [len(x), 0])),
        ("slice_scatter", lambda x: (x, 1.0, 0, 1, END, 2)),
        ("unfold", lambda x: (x, 0, 4, 2)),
        ("as_strided", lambda x: (x, [len(x)], [1], 0)),
        ("diagonal", lambda x: (x[:, None] * x, 1, 0, 1)),
        ("_pdist_forward", lambda x: (x[:2000, None], 2)),
    ],
)
def test_tracing_allocates_nothing_in_proportion_to_a_size(name, arguments):
    trace = jax.make_jaxpr(lambda x: find_row(name)(*arguments(x)))
    program = trace(jax.ShapeDtypeStruct((10**6,), FLOAT))
    assert sum(map(np.size, program.consts)) + len(program.eqns) < 100
