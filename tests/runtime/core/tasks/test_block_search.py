"""Blocks are found by their structure, and the model trains as it is written."""

import functools
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.actors.stages.cut import StageFunction, cut_model
from diamond.compiler.backend.compat import dce_jaxpr, iter_equations
from diamond.compiler.parallelism.layers import block_loop
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.vocabulary import Call, Int8, Lora, Pipeline, Shard, Tensor, Zero
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.training import Group
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.tasks.user_code.digests import (
    Likeness,
    compare_code,
    digest_code,
)
from diamond.runtime.core.tasks.user_code.own_code import list_own_code
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from tests.helpers import found_blocks as found
from tests.helpers import own_blocks as own
from tests.helpers.found_blocks import DEPTH, Listed
from tests.helpers.shards import VOCAB, Tokens, cut_scheme, tokens_at

SHARDS, STAGES = ("host", 2, Zero(3)), ("stage", 2, Pipeline(microbatches=2))
PEAK = {"peak": lambda outputs, batch: float(np.max(outputs))}
STACKS = {"model": found.make_stacks, "loss": found.scan_stacks}
MODELS = {
    "listed": {
        "model": partial(Listed, dropout=0.2),
        "loss": own.shifted,
        "metrics": PEAK,
    },
    "named": {"model": found.Named},
    "spread": {"model": found.Spread, "loss": nnx.jit(own.plain)},
    "sequence": {"model": found.in_sequence},
    "linen": {"model": found.in_linen},
    "nnx.scan": {"model": found.Scanned},
    "linen.scan": {"model": partial(found.in_linen, scan_dim=1)},
    "lax.scan": STACKS,
}


@pytest.fixture(autouse=True)
def _loop_over_few_blocks(monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", DEPTH)
    monkeypatch.setattr(block_loop, "MAX_STACKED_VALUES", 16)
    jax.config.update("jax_enable_x64", True)


def scheme_of(*axes, optimizer=own.SGD, **settings):
    return cut_scheme(*axes, model=None, optimizer=optimizer, **settings)


def count(program, primitive):
    jaxpr = program.executables.trace_step(frozenset()).jaxpr.jaxpr
    return sum(e.primitive.name == primitive for e in iter_equations(jaxpr))


def train(program):
    """Returns what `train_briefly` does, and the names of the weights."""
    params = jax.eval_shape(program.task.export, program.task.abstract_params())
    return own.train_briefly(program), str(jax.tree.structure(params))


@functools.cache
def train_as_written(name):
    return train(own.compile_own(scheme_of(), **MODELS[name]))


def assert_trains_as(program, expected):
    results, names = train(program)
    program.certify()
    assert names == expected[1]
    own.assert_close(results, expected[0])


def assert_trains_as_written(program, parts, **settings):
    assert_trains_as(program, train(own.compile_own(scheme_of(**settings), **parts)))


def test_the_stacks_of_a_scan_are_found():
    task = own.make_own_task(scheme_of(SHARDS), **STACKS)
    assert task.layer_dims == {"kernels": 0, "biases": 0, "gains": 0}
    assert task.block_use.is_deep and not task.block_use.obstacle


def test_a_run_without_use_for_blocks_looks_for_none():
    task = own.make_own_task(scheme_of(("host", 2, Zero(1))), **STACKS)
    assert task.route is None


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_shards_are_gathered_in_a_loop(name):
    program = own.compile_own(scheme_of(SHARDS), **MODELS[name])
    jaxpr = program.executables.trace_step(frozenset()).jaxpr.jaxpr
    # The weight of a loss is traced with a forward pass that nothing reads.
    live, _ = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    loops = [e for e in iter_equations(live) if e.primitive.name == "scan"]
    assert [e.params["length"] for e in loops] == [DEPTH, DEPTH]
    assert all("all_gather" in str(e.params["jaxpr"]) for e in loops)
    assert_trains_as(program, train_as_written(name))


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_stages(name):
    program = own.compile_own(scheme_of(STAGES), **MODELS[name])
    assert program.task.stage_blocks == (2, 2)
    assert_trains_as(program, train_as_written(name))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "remat", "least"),
    [
        ("named", "block", 99),
        ("named", "full", DEPTH),
        ("spread", "offload", DEPTH),
        ("nnx.scan", "block", 99),
        ("lax.scan", "offload", 99),
    ],
)
def test_remat_computes_each_block_twice(name, remat, least, monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", least)
    program = own.compile_own(scheme_of(remat=remat), **MODELS[name])
    is_loop = remat != "offload" and (least == DEPTH or "scan" in name)
    assert count(program, "tanh") == (2 if is_loop else 2 * DEPTH)
    assert_trains_as(program, train_as_written(name))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["listed", "sequence"])
def test_offloaded_blocks(name):
    program = own.compile_own(scheme_of(offload="parameters"), **MODELS[name])
    assert_trains_as(program, train_as_written(name))


def decay_matrices():
    matrices = partial(jax.tree.map, lambda x: x.ndim > 1)
    return optax.chain(optax.add_decayed_weights(0.1, matrices), optax.sgd(0.1, 0.5))


INTERLEAVED = ("stage", 2, Pipeline("interleaved", microbatches=2, chunks=2)), SHARDS
FROZEN = Group(("norms/*",), frozen=True)
MASKED = Call("adamw", (("learning_rate", 0.01), ("mask", "body/*kernel")))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "axes", "settings"),
    [
        (STACKS | {"optimizer": decay_matrices()}, INTERLEAVED, {}),
        (STACKS, [("stage", 2, Pipeline(microbatches=2, blocks=(3, 1)))], {}),
        ({"model": found.Spread}, [STAGES], {"optimizer": MASKED}),
        ({"model": found.Named}, [STAGES], {"adapt": Lora(2)}),
        ({"model": found.Spread}, [STAGES], {"groups": (FROZEN,)}),
        (STACKS, [STAGES], {"groups": (Group(("biases",), frozen=True),)}),
    ],
    ids=["interleaved", "uneven", "mask", "adapters", "groups", "stacked groups"],
)
def test_an_optimizer_sees_the_models_own_arrays(parts, axes, settings):
    program = own.compile_own(scheme_of(*axes, **settings), **parts)
    assert_trains_as_written(program, parts, **settings)


@pytest.mark.slow
def test_a_codec_gets_the_shards_that_the_reference_engine_has():
    scheme = scheme_of(("host", 2, Zero(3, Int8(block=8))))
    parts = STACKS | {"model": partial(found.make_stacks, depth=8)}
    program = own.compile_own(scheme, **parts)
    reference = ReferenceEngine(scheme, program.task)
    own.assert_close(own.train_briefly(program), own.train_briefly(reference))


def test_only_an_older_run_shards_the_dim_of_the_layers():
    scheme = scheme_of(SHARDS)
    parts = STACKS | {"model": partial(found.make_stacks, depth=16)}
    task = own.make_own_task(scheme, **parts)
    new, old = (
        {
            t.path: t.cuts
            for t in plan_scheme(scheme, x, Tokens().example_shapes()).tensors
        }
        for x in (task, task._replace(is_unpadded=True))
    )
    assert (new["kernels"], new["gains"]) == (((), ("host",), ()), ())
    assert (old["kernels"], old["gains"]) == ((("host",), (), ()), (("host",),))


class Summing(Listed):
    def run(self, x, mask):
        return sum([x := block(x, mask) for block in self.body.layers])


def contrasted(model, batch):
    one, other = diamond.gather_batch([model(batch[k]).mean(1) for k in "xy"])
    scores = one @ other.T / 9
    return jnp.mean(jax.nn.logsumexp(scores, 1) - jnp.diag(scores))


class Numbered(Listed):
    """Its blocks differ in a number inside a `checkpoint`, and in a callback."""

    def run(self, x, mask):
        for index, block in enumerate(self.body.layers):
            shape = jax.ShapeDtypeStruct((), np.float32)
            x += jax.pure_callback(lambda n=index: np.float32(n / 4), shape)
            x = jax.checkpoint(lambda x, f=block, n=index: f(x, mask) / (n + 1))(x)
        return x


@pytest.mark.slow
@pytest.mark.parametrize("axis", [SHARDS, STAGES], ids=["zero", "pipeline"])
@pytest.mark.parametrize("name", ["numbered", "linen.remat"])
def test_blocks_may_differ_in_numbers_within_calls(name, axis):
    model = Numbered if name == "numbered" else partial(found.in_linen, has_remat=True)
    program = own.compile_own(scheme_of(axis), model=model)
    assert axis == STAGES or not program.task.block_use.obstacle
    assert_trains_as_written(program, {"model": model})


class Later(Listed):
    def run(self, x, mask):
        for index, block in enumerate(self.body.layers):
            x = block(x, mask if index else None)
        return x


@pytest.mark.slow
def test_a_first_layer_that_differs_is_named_as_no_block():
    with pytest.raises(LegalityError, match=r"3 blocks .* go from `body/layers/1/"):
        own.make_own_task(scheme_of(STAGES), model=Later)


@pytest.mark.slow
def test_a_pipeline_does_not_pass_for_another_optimizer_of_a_scan():
    def describe(*axes):
        scheme, optimizer = scheme_of(*axes), optax.adam(0.1)
        task = own.make_own_task(scheme, optimizer=optimizer, **STACKS)
        parts, shapes = UserParts(optimizer=optimizer), Tokens().example_shapes()
        return digest_code(list_own_code(scheme, task, parts, shapes))

    assert compare_code(describe(), describe(STAGES))[0] != Likeness.DIFFERENT


class Writing(Listed):
    def run(self, x, mask):
        buffer = jax.new_ref(jnp.zeros_like(x))
        buffer[...] = super().run(x, mask)
        return buffer[...]


def test_a_trace_that_writes_to_a_ref_is_not_run_again():
    task = own.make_own_task(scheme_of(SHARDS), model=Writing)
    assert "a `Ref`" in task.block_use.obstacle
    with pytest.raises(ValueError, match="a `Ref`"):
        own.make_own_task(scheme_of(remat="block"), model=Writing)


FURTHER = {
    "statistics": {"model": partial(Listed, norm=nnx.BatchNorm)},
    "stacked statistics": {"model": partial(found.Scanned, norm=nnx.BatchNorm)},
    "summed": {"model": Summing},
    "contrasted": {"model": Listed, "loss": contrasted},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FURTHER)
def test_a_loop_keeps_further_results(name):
    settings = {"accumulate": 2} if name == "contrasted" else {}
    scheme = scheme_of(SHARDS, remat="block", **settings)
    program = own.compile_own(scheme, **FURTHER[name])
    assert not program.task.block_use.obstacle
    assert_trains_as_written(program, FURTHER[name])


class Penalized(Listed):
    """Adds up a term of each block, as a mixture of experts does, and lists another."""

    def run(self, x, mask):
        total, terms = 0.0, []
        for block in self.body.layers:
            x = block(x, mask)
            total += jnp.mean(jnp.sin(x), (1, 2), keepdims=True).sum() / len(x)
            terms.append(jnp.mean(x**2, (1, 2)))
        return x + sum(terms)[:, None, None], total

    def __call__(self, tokens):
        x, total = self.run(self.table(tokens), None)
        return self.table.attend(x), total


def penalize(model, batch):
    logits, total = model(batch["x"])
    return own.entropies(logits, batch["y"]).mean() + total


def count_and_draw(model, batch):
    """Scans with a counter and a key beside the activations."""

    def block(carry, kernel):
        x, index, key = carry
        key, own_key = jax.random.split(key)
        noise = jax.random.normal(own_key, x.shape[-1:])
        return (x + jnp.tanh(x @ kernel + noise) / (index + 1), index + 1, key), None

    first = model["table"][batch["x"]], 0, jax.random.key(1)
    (x, *_), _ = jax.lax.scan(block, first, model["kernels"])
    return own.entropies(x @ model["table"].T, batch["y"]).mean()


CARRIED = {
    "terms": {"model": Penalized, "loss": penalize},
    "counters": STACKS | {"loss": count_and_draw},
    "two calls": {"model": Listed, "loss": own.twice},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CARRIED)
def test_stages_pass_on_all_that_the_blocks_carry(name):
    program = own.compile_own(scheme_of(STAGES), **CARRIED[name])
    str(program.explain())
    assert_trains_as_written(program, CARRIED[name])


def test_a_codec_between_stages_takes_one_array():
    stages = "stage", 2, Pipeline(microbatches=2, compression=Int8())
    with pytest.raises(LegalityError, match="pass 3 arrays on"):
        own.make_own_task(scheme_of(stages), **CARRIED["terms"])


class Widening(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(VOCAB, 8, rngs=rngs)
        self.layers = nnx.List(
            [nnx.Linear(8 + 2 * n, 10 + 2 * n, rngs=rngs) for n in range(DEPTH)]
        )

    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            x = jnp.tanh(layer(x)) * 2
        return x


class Reversing(Listed):
    """Its blocks differ only in their derivatives."""

    def run(self, x, mask):
        for index, block in enumerate(self.body.layers):
            scale = jax.custom_vjp(lambda x: 2 * x)
            scale.defvjp(lambda x: (2 * x, None), lambda _, g, n=index: ((n + 1) * g,))
            x = block(scale(x), mask)
        return x


class Alternating(Listed):
    def run(self, x, mask):
        for index, block in enumerate(self.body.layers):
            x = block(x, mask if index % 2 else None)
        return x


UNLIKE = {
    "no repeated layers": {"model": Widening},
    "different functions": {"model": Alternating},
    "they compute different": {"model": Reversing},
    "reads `body/layers/0/": {"model": Listed, "loss": own.decayed},
}


@pytest.mark.slow
@pytest.mark.parametrize("words", UNLIKE)
def test_other_blocks_stay_unrolled_and_are_recomputed(words):
    program = own.compile_own(scheme_of(SHARDS, remat="block"), **UNLIKE[words])
    assert words in program.task.block_use.obstacle
    # ZeRO computes the last block a third time, for the head's input.
    assert (count(program, "tanh"), count(program, "scan")) == (2 * DEPTH + 1, 0)
    assert_trains_as_written(program, UNLIKE[words])


@pytest.mark.slow
def test_stages_update_batch_statistics_once_for_each_microbatch():
    program = own.compile_own(scheme_of(STAGES), **FURTHER["statistics"])
    assert_trains_as_written(program, FURTHER["statistics"], accumulate=2)


REFUSED = UNLIKE | {"the activations of each": FURTHER["summed"]}


@pytest.mark.fast_cases("no repeated layers")
@pytest.mark.parametrize("words", REFUSED)
def test_what_cannot_be_cut_is_refused(words):
    with pytest.raises(LegalityError, match=f"D123.*{words}"):
        own.make_own_task(scheme_of(STAGES), **REFUSED[words])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "axes", "settings", "words"),
    [
        ("lax.scan", [], {"offload": "parameters"}, "stacked for a `scan`"),
        ("linen", [], {"offload": "parameters"}, "`_Body_0` at once"),
        (
            "lax.scan",
            [STAGES],
            {"optimizer": Call("muon", (("learning_rate", 0.1),))},
            "as one array",
        ),
        (
            "named",
            [STAGES],
            {"optimizer": Call("adamw", (("learning_rate", 0.1), ("mask", "*first*")))},
            "matches only some",
        ),
    ],
)
def test_what_a_layout_rules_out_is_refused(name, axes, settings, words):
    with pytest.raises(ValueError, match=words):
        own.compile_own(scheme_of(*axes, **settings), **MODELS[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["spread", "linen.scan"])
def test_a_run_resumes_between_a_pipeline_and_none(name, tmp_path):
    def run(folder, steps, axis):
        strategy = "pipeline(microbatches = 2)" if axis else "zero"
        scheme = diamond.loads(
            f"mesh {{ gpu = 2 }}; parallelism {{ {strategy} over gpu }}\n"
            f"train {{ steps = {steps}; precision = fp64 }}"
        )
        data = diamond.dataset(tokens_at(0, 64), batch=8, held_out=tokens_at(1))
        model = MODELS[name]["model"]
        result = diamond.run(scheme, tmp_path / folder, model=model, data=data)
        return jax.tree.leaves(nnx.state(result.load_model(), nnx.Param))

    run("moved", 1, STAGES)
    run("moved", 2, None)
    own.assert_close(run("moved", 3, STAGES), run("whole", 3, None))


@pytest.mark.slow
def test_the_state_of_an_exchange_moves_to_other_shards(tmp_path):
    def run(folder, steps, stage):
        scheme = diamond.loads(
            "mesh { site = 2; gpu = 2 }\n"
            "replicas over site { consistency = local(every = 2) }\n"
            f"parallelism {{ zero(stage = {stage}) over gpu }}\n"
            f"train {{ steps = {steps}; precision = fp64 }}"
        )
        data = diamond.dataset(tokens_at(0, 64), batch=8, held_out=tokens_at(1))
        parts = STACKS | {"model": partial(found.make_stacks, depth=16)}
        return diamond.run(scheme, tmp_path / folder, data=data, **parts).load_model()

    run("moved", 3, stage=3)
    own.assert_close(run("moved", 6, stage=1), run("whole", 6, stage=1))


@pytest.mark.slow
def test_hosts_of_stages_hold_their_own_blocks():
    hosted, shapes = find_hosted_pipeline(scheme_of(STAGES)), Tokens().example_shapes()
    task = make_task(
        hosted.join_stages(), model=found.Spread, shapes=shapes, cuts_blocks=True
    )
    params, batch = task.init(jax.random.key(0)), tokens_at(0)
    function = StageFunction(task.loss, params, hosted.scheme, task.block_use.path)
    x = None
    for part in cut_model(hosted, task, shapes):
        held = [n for n in range(DEPTH) if f"norms/{n}/scale" in part.paths]
        assert held == [*part.blocks]
        x = jax.jit(partial(function, part))(part.select(params), x, batch)
    own.assert_close(x, jax.jit(task.loss)(params, batch))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "rule"),
    [
        ("spread", Shard("body/*/kernel", ("_", "mlp"))),
        ("lax.scan", Shard("kernels", ("_", "_", "mlp"))),
    ],
)
def test_rules_within_stages_name_the_models_own_arrays(name, rule):
    scheme = replace(scheme_of(STAGES, ("chip", 2, Tensor())), shards=(rule,))
    program = own.compile_own(scheme, **MODELS[name])
    assert (("stage",), (), ("chip",)) in {x.cuts for x in program.plan.tensors}
    assert_trains_as(program, train_as_written(name))
