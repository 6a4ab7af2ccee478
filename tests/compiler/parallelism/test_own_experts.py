"""A transformer with `experts` of its own trains the same on every mesh."""

import dataclasses

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.program.build import build_program
from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Call,
    Expert,
    Int8,
    Lora,
    Pipeline,
    Sequence,
    Tensor,
    Zero,
)
from diamond.dsl.vocabulary.queries.groups import is_target
from diamond.runtime.core.models import make_module_factory
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.training.evaluation.remarks import describe_evaluation
from tests.helpers import shards
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.islands import fp64 as fp64
from tests.helpers.shards import TOKENS, VOCAB, Tokens, cut_scheme, tokens_at

# These kernels are large enough for a CPU to visit them expert by expert.
MODEL = dataclasses.replace(
    shards.MODEL, layers=2, width=40, expansion=2.0, experts=4, balance=0.1
)
SGD = Call("sgd", (("learning_rate", 0.1),))
MESHES = {
    "zero and tensor": (("host", 2, Zero(3)), ("chip", 2, Tensor())),
    "stages of replicas": (
        ("site", 2, {}),
        ("stage", 2, Pipeline("zero_bubble", microbatches=2)),
    ),
    "experts": (("lane", 4, Expert()),),
    "experts and tensor": (("lane", 2, Expert()), ("chip", 2, Tensor())),
    "experts with room": (("lane", 2, Expert(capacity=2.0)),),
}


def build(*axes, **train):
    scheme = cut_scheme(*axes, model=MODEL, optimizer=SGD, **train)
    task = make_task(scheme, Tokens())
    return scheme, task, build_program(scheme, task, Tokens().example_shapes())


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("adapt", [None, Lora(rank=2)], ids=["whole", "lora"])
@pytest.mark.parametrize("name", MESHES)
def test_the_mesh_does_not_matter(name, adapt):
    results = []
    for axes in (("site", 1, {}),), MESHES[name]:
        program = build(*axes, adapt=adapt, remat="products")[2]
        program.certify()
        state = program.init(jax.random.key(0))
        for step in range(3):
            state, _ = program.step(state, tokens_at(step))
        results.append(nnx.to_pure_dict(nnx.state(program.model(state))))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, 0, 1e-10), *results)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("strategy", [Sequence("ring"), Expert(capacity=0.75)], ids=str)
def test_what_depends_on_the_mesh_is_the_reference(strategy):
    scheme, task, program = build(("lane", 2, strategy))
    pair = Pair(program, ReferenceEngine(scheme, task))
    follow_copies(pair, tokens_at, steps=3, tolerance=1e-10)


def test_a_router_that_knows_one_expert_loses_no_token():
    config = dataclasses.replace(shards.MODEL, experts=4, top_k=1, top_k_norm=True)
    make = make_module_factory(config, (TOKENS,), VOCAB, has_tokens=True)

    @jax.jit
    def both(x):
        mixture = make(nnx.Rngs(0)).blocks[0].mlp
        mixture.router.kernel[...] *= 0  # A tie goes to expert 0.
        gate, up = (x @ mixture.up.kernel[0, :, part] for part in range(2))
        return mixture(x)[0], (jax.nn.silu(gate) * up) @ mixture.down.kernel[0]

    x = np.random.default_rng(0).standard_normal((8, TOKENS, 16), np.float32)
    np.testing.assert_allclose(*both(x), atol=1e-5)


def test_dropped_tokens_get_a_warning():
    assert len([*describe_evaluation(1, {"loss": 1.0, "dropped": 0.005}, [])]) == 1
    [_, warning] = describe_evaluation(1, {"loss": 1.0, "dropped": 0.2}, [])
    assert warning.startswith("warning: the experts have no room")


@pytest.mark.slow
def test_a_run_warns_once_and_reports_the_dropped_share(tmp_path, capsys):
    scheme, _ = load_text("""
        model transformer { layers = 1; width = 8; heads = 2; context = 8; experts = 4 }
        data text { batch = 4 }
        train { steps = 2; evaluate = 1 }
        mesh { lane = 2 }
        parallelism { expert(capacity = 0.25) over lane }
    """)
    result = diamond.run(scheme, tmp_path)
    assert result.metrics["dropped"] > 0.5
    assert capsys.readouterr().err.count("the experts have no room") == 1


@pytest.mark.parametrize(
    ("model", "strategy"),
    [("", "zero"), ("", "expert(experts = 4)"), ("experts = 4; top_k = 1", "expert")],
)
def test_a_scheme_with_its_defaults_declares_experts_once(model, strategy):
    scheme, _ = load_text(f"""
        model transformer {{ {model} }}
        data text {{ batch = 4 }}
        mesh {{ lane = 2 }}
        parallelism {{ {strategy} over lane }}
    """)
    loaded, _ = load_text(emit_scheme(scheme, with_defaults=True))
    assert (loaded.model, loaded.parallelism) == (scheme.model, scheme.parallelism)


def test_a_block_number_in_a_target_does_not_select_the_layers_of_mixtral():
    assert is_target("blocks/3/mlp/up/", ["*3*"])
    assert not is_target("blocks/0/mlp/up/", ["*3*"])
    assert is_target("blocks/0/mlp/up/", ["w3"])
    assert is_target("blocks/0/mlp/up/", ["*_proj"])


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("axis", [("site", 1, {}), ("lane", 2, Expert())], ids=str)
def test_the_equations_have_the_balance_term(axis):
    assert "loss + 0.1 imbalance of experts at" in build(axis)[2].plan.equations[0]


@pytest.mark.usefixtures("fp64")
def test_a_loss_that_reads_a_balanced_mixture_is_refused():
    def loss(model, batch):
        return model(batch["x"]).mean() + model.embed[...].sum()

    scheme = cut_scheme(("site", 1, {}), model=MODEL)
    with pytest.raises(LegalityError, match=r"reads `embed`.* balance term"):
        make_task(scheme, Tokens(), loss=loss)
    plain = dataclasses.replace(scheme, model=dataclasses.replace(MODEL, balance=0.0))
    task = make_task(plain, Tokens(), loss=loss)
    value = jax.eval_shape(task.training_loss, task.abstract_params(), tokens_at(0))
    assert value.shape == ()


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_the_codec_of_zero_meets_experts_that_drop_and_balance_nothing():
    axes = ("host", 2, Zero(2, Int8())), ("lane", 2, Expert(capacity=2.0))
    model = dataclasses.replace(shards.MODEL, layers=1, experts=4, balance=0.0)
    scheme = cut_scheme(*axes, model=model, optimizer=SGD)
    task = make_task(scheme, Tokens())
    program = build_program(scheme, task, Tokens().example_shapes())
    pair = Pair(program, ReferenceEngine(scheme, task))
    follow_copies(pair, tokens_at, steps=2, tolerance=1e-10)
