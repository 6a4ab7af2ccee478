"""Which products `train.products` rounds, in built-in, imported and users' models."""

from collections import Counter
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file

import diamond
from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.kernels.precision import is_eight_bit
from diamond.compiler.program.estimation.model_flops import (
    count_model_flops,
    count_product_flops,
)
from diamond.compiler.step.task import EXAMPLE_INDICES, make_zeros
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Pipeline, Rows, Shard, Tensor, Zero
from diamond.dsl.vocabulary.models import Lora
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime.core.models.eight_bit_layers import replace_products, use_products
from diamond.runtime.core.models.weight_trace import trace_function
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.failures import SetupError
from tests.helpers import deep_graphs, found_blocks
from tests.helpers.islands import fp64 as fp64
from tests.helpers.own_blocks import (
    SGD,
    Deep,
    assert_close,
    compile_own,
    make_own_task,
    plain,
    train_briefly,
)
from tests.helpers.shards import EXAMPLES, MODEL, TOKENS, Tokens, cut_scheme, task_of

SHAPES = Tokens().example_shapes()


def count_rounded(jaxpr):
    """Counts a trace's products in eight bits, by the values in their kernels."""
    return Counter(
        count_product_flops(x) // (2 * EXAMPLES * TOKENS)
        for x in iter_equations(jaxpr)
        if x.primitive.name == "dot_general" and is_eight_bit(x.invars[0].aval)
    )


def list_products(function, *arguments):
    return count_rounded(jax.make_jaxpr(function)(*arguments).jaxpr)


def list_training_products(task, shapes=SHAPES):
    params = task.abstract_params()
    if task.variables is None:
        return list_products(task.loss, params, shapes)
    variables = jax.eval_shape(task.variables.init, jax.random.key(0))
    batch = {**shapes, EXAMPLE_INDICES: jnp.arange(len(shapes["x"]), dtype="uint32")}
    return list_products(task.variables.loss(()), params, variables, batch)


def make_scheme(*axes, model=None, precision="fp32", products="int8", **train):
    return cut_scheme(
        *axes,
        model=model,
        optimizer=SGD,
        precision=precision,
        products=products,
        **train,
    )


@pytest.mark.parametrize(
    ("model", "train", "sizes"),
    [
        (MODEL, {}, [768, 256, 1024, 512]),
        (MODEL, {"adapt": Lora(3, base="nf4", dropout=0.1)}, [768, 256, 1024, 512]),
        # The router and the experts keep their precision.
        (replace(MODEL, experts=3), {}, [768, 256]),
    ],
)
def test_a_transformer_rounds_only_the_layers_of_its_blocks(model, train, sizes):
    task = task_of(make_scheme(model=model, **train))
    assert list_training_products(task) == Counter(sizes)


def test_evaluations_and_the_returned_model_keep_their_precision():
    task = task_of(make_scheme(model=MODEL))
    params = task.abstract_params()
    assert not list_products(task.measure, params, SHAPES)
    assert not list_products(lambda p, x: task.module(p)(x), params, SHAPES["x"])


@pytest.mark.parametrize("products", ["int8", "fp8"])
def test_a_model_needs_the_same_flops_in_any_format(products):
    def count(products):
        task = task_of(make_scheme(model=MODEL, products=products))
        params = task.abstract_params()
        is_trained = [True] * len(jax.tree.leaves(params))
        return count_model_flops(task.loss, params, SHAPES, is_trained)

    assert count(products) == count("none")


# Each has the sizes of the kernels in its trace, which holds the body of a loop once.
OWN_MODELS = {
    "blocks": ({"model": Deep}, [64] * 6),
    "dict": ({"model": found_blocks.Named}, [64] * 8),
    "sequence": ({"model": found_blocks.in_sequence}, [64] * 4),
    "scan": ({"model": found_blocks.Scanned}, [64] * 2),
    "linen": ({"model": partial(found_blocks.in_linen, has_remat=True)}, [96] * 8),
    "linen-scan": ({"model": partial(found_blocks.in_linen, scan_dim=1)}, [96] * 2),
    "arrays": (
        {"model": found_blocks.make_stacks, "loss": found_blocks.scan_stacks},
        [64],
    ),
}


@pytest.mark.parametrize("name", OWN_MODELS)
def test_the_layers_of_a_users_blocks_are_found_in_its_trace(name):
    parts, sizes = OWN_MODELS[name]
    task = make_own_task(make_scheme(), **{"loss": plain} | parts)
    assert list_training_products(task) == Counter(sizes)
    state = task.abstract_params()
    assert not list_products(task.measure, state, SHAPES)


def test_adapters_of_a_users_model_keep_their_precision():
    task = make_own_task(make_scheme(adapt=Lora(3, base="nf4")), model=Deep)
    assert list_training_products(task) == {64: 6}


@pytest.mark.parametrize(
    "multiply",
    [
        lambda x, w: jnp.einsum("btd,d->btd", x, w[0]),
        lambda x, w: (x > 0).astype(int) @ w,
        lambda x, w: (jnp.fft.fft(x) @ w).real,
    ],
    ids=["norm", "integer", "complex"],
)
def test_only_sums_of_products_of_real_numbers_are_rounded(multiply):
    def loss(params, x):
        return multiply(x, params["w"]) @ params["w"]

    arguments = {"w": jnp.ones((8, 8))}, jnp.ones((EXAMPLES, TOKENS, 8))
    traced = trace_function(loss, [("w",)], *arguments)
    jaxpr = replace_products(traced, [("w",)], "fp8").jaxpr
    assert count_rounded(jaxpr) == {64: 1}


def test_a_recurrent_layer_is_found_although_its_state_begins_as_a_constant():
    def loss(params, x):
        def step(state, x):
            return state @ params["w"] + x, None

        return jax.lax.scan(step, jnp.zeros(x.shape[1:]), x)[0]

    arguments = {"w": jnp.ones((8, 8))}, jnp.ones((3, EXAMPLES * TOKENS, 8))
    traced = trace_function(loss, [("w",)], *arguments)
    jaxpr = replace_products(traced, [("w",)], "int8").jaxpr
    assert count_rounded(jaxpr) == {64: 1}


def test_a_head_that_has_the_shape_of_the_layers_before_it_keeps_its_precision():
    def make_model(rngs):
        first, second, head = (nnx.Linear(16, 16, rngs=rngs) for _ in range(3))
        embed = nnx.Embed(16, 16, rngs=rngs)
        return nnx.Sequential(embed, first, nnx.relu, second, nnx.relu, head)

    task = make_task(make_scheme(), model=make_model, shapes=SHAPES)
    assert list_training_products(task) == {256: 2}


def test_unequal_numbered_layers_are_rounded_unless_they_have_one_matrix():
    def make_model(rngs):
        linear = partial(nnx.Linear, rngs=rngs)
        pairs = (nnx.Sequential(linear(8, n), linear(n, 8)) for n in (2, 4))
        return nnx.Sequential(nnx.Embed(16, 8, rngs=rngs), *pairs, linear(8, 16))

    task = make_task(make_scheme(), model=make_model, shapes=SHAPES)
    assert list_training_products(task) == {16: 2, 32: 2}


def test_rows_are_refused_since_the_trace_would_hide_the_lookups():
    with pytest.raises(ValueError, match="`products` cannot be combined with `rows`"):
        make_task(make_scheme(("chip", 2, Rows())), model=Deep, shapes=SHAPES)


def test_the_student_of_an_ensemble_does_not_claim_eight_bits():
    scheme = diamond.loads("""
        model transformer {}; data text {}; train { products = int8 }
        mesh { seat = 2 }; parallelism { ensemble over seat }; distill {}""")
    assert student_of(scheme).train.products == "none"


def test_an_imported_model_whose_blocks_have_no_linear_layer_is_refused():
    model = deep_graphs.make_model()
    # A weight without a role is a plain `nn.Parameter`.
    tensors = {name: x._replace(role="") for name, x in model.tensors.items()}
    module = GraphModule(replace(model, tensors=tensors), nnx.Rngs(0))
    with pytest.raises(ValueError, match=r"finds no `nn\.Linear` in a block of `Deep`"):
        use_products(module, "int8")


def test_a_model_without_blocks_is_refused():
    def make_model(rngs):
        return nnx.Sequential(nnx.Embed(16, 8, rngs=rngs), nnx.Linear(8, 16, rngs=rngs))

    with pytest.raises(ValueError, match="finds no linear layer in a block"):
        make_own_task(make_scheme(), model=make_model)
    with pytest.raises(diamond.SchemeError, match="`mlp` has no blocks"):
        diamond.loads("model mlp {}; data digits {}; train { products = fp8 }")


@pytest.mark.parametrize(("device", "count"), [("rtx4090", 0), ("rtx3090", 1)])
def test_check_warns_of_a_device_that_widens_fp8(device, count):
    text = f"train {{ products = fp8 }}; hardware {{ device = {device} }}"
    assert sum("only adds work" in x.message for x in load_text(text)[1]) == count


def test_adapters_are_sent_from_fp8_to_int8():
    text = 'train { pretrained = "base"; adapt = lora(rank = 2); products = fp8 }'
    with pytest.raises(diamond.SchemeError, match="D153") as raised:
        diamond.loads(text)
    assert "products = int8" in raised.value.diagnostics[0].help


@pytest.mark.parametrize("adapt", [None, Lora(3), Lora(3, base="nf4")])
def test_an_imported_model_rounds_only_the_layers_of_its_blocks(adapt):
    model = partial(GraphModule, deep_graphs.make_model())
    count = EXAMPLES * TOKENS
    shapes = {"x": jnp.zeros((count, 8, 8, 1)), "y": jnp.zeros(count, "int32")}
    scheme = make_scheme(adapt=adapt)
    task = make_task(scheme, model=lambda rngs: model(rngs), shapes=shapes)
    assert list_training_products(task, shapes) == {64: 4}
    assert not list_products(task.measure, make_zeros(task.abstract_params()), shapes)


MESHES = {
    "zero": ([("chip", 2, Zero(3))], {"remat": "products"}),
    "pipeline": ([("stage", 2, Pipeline(microbatches=2))], {}),
    "tensor": ([("chip", 2, Tensor())], {}),
    "offload": ([("chip", 2, {})], {"offload": "parameters"}),
}


# The rounding must not make a plain loss seem to couple its examples.
@pytest.mark.filterwarnings("error:the loss of a batch")
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.fast_cases("zero")
def test_a_users_model_trains_on_a_mesh_as_on_one_device(mesh):
    axes, train = MESHES[mesh]
    parts = {"model": found_blocks.Listed, "loss": plain}
    scheme = make_scheme(*axes, precision="fp64", **train)
    if mesh == "tensor":
        scheme = replace(scheme, shards=(Shard("*/kernel", ("mlp", "embed")),))
    losses, metrics, _ = train_briefly(compile_own(scheme, **parts))

    def train_alone(products):
        alone = make_scheme(precision="fp64", products=products)
        return train_briefly(ReferenceEngine(alone, make_own_task(alone, **parts)))

    assert_close((losses, metrics), train_alone("int8")[:2])
    assert not np.isclose(losses[0], train_alone("none")[0][0], rtol=1e-7)


@pytest.mark.parametrize("products", ["int8", "fp8"])
@pytest.mark.fast_cases("fp8")
def test_a_run_resumes_bit_for_bit_and_only_with_its_format(products, tmp_path):
    (tmp_path / "words.txt").write_text("the quick brown fox jumps over a dog. " * 12)
    text = f"""
        model transformer {{ layers = 1; width = 12; heads = 2; context = 8 }}
        data text {{ files = "words.txt"; batch = 4; held_out = 0.2 }}
        train {{ precision = bf16; products = {products}; steps = 4 }}
        mesh {{ chip = 2 }}; parallelism {{ zero(stage = 3) over chip }}"""

    def run(name, *overrides):
        scheme = diamond.loads(text, overrides)
        diamond.run(scheme, tmp_path / name, root=tmp_path, progress=False)

    run("whole")
    run("parts", "train.steps=2")
    with pytest.raises(SetupError, match=r"train\.products"):
        run("parts", "train.products=none")
    run("parts")
    files = [tmp_path / f"{name}.safetensors" for name in ("parts", "whole")]
    for file in files:
        diamond.export(file.with_suffix(""), file)
    jax.tree.map(np.testing.assert_array_equal, *map(load_file, files))
