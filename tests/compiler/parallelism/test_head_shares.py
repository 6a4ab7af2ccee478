"""`tensor` and `sequence` take any number of key heads, and `sequence` any heads."""

import itertools
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.head_shares import HeadShares
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.program.build import build_program
from diamond.compiler.program.estimation.estimates import add_work
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.vocabulary import Call, Lora, Pipeline, Sequence, Tensor, Zero
from diamond.runtime.core.reference import ReferenceEngine
from tests.dsl.diagnosing import diagnose
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.pipelines import piped_task
from tests.helpers.shards import MODEL, cut_scheme, task_of, tokens_at

SMALL = replace(MODEL, width=12, head_dim=4, context=12)
MUON = Call("muon", (("lr", 0.01),))
EXTRAS = {"bias": "all", "qk_norm": True}


def _tensor(size):
    return "chip", size, Tensor()


def _sequence(size, method="all_to_all"):
    return "lane", size, Sequence(method)


def _stages(schedule):
    return "stage", 2, Pipeline(schedule, microbatches=2)


def _scheme(heads, kv_heads, *axes, model=(), **train):
    sizes = replace(SMALL, heads=heads, kv_heads=kv_heads)
    return cut_scheme(*axes, model=replace(sizes, **dict(model)), **train)


def _batch_at(step):
    rows = np.concatenate([tokens_at(2 * step + i, 4)["x"] for i in range(2)], axis=1)
    return {"x": rows[:, :12], "y": rows[:, 1:13]}


SHAPES = jax.eval_shape(lambda: _batch_at(0))
CASES = {
    "3 on tensor 2": _scheme(6, 3, _tensor(2), model=EXTRAS, clip=0.1),
    "2 on tensor 3": _scheme(6, 2, _tensor(3), optimizer=MUON, remat="block"),
    "1 on tensor 6": _scheme(6, 1, _tensor(6), model=EXTRAS, accumulate=2),
    "3 on sequence 2": _scheme(6, 3, _sequence(2), model={"window": 5}),
    "2 on sequence 3": _scheme(6, 2, _sequence(3), remat="full", clip=0.1),
    "1 on sequence 6": _scheme(6, 1, _sequence(6), optimizer=MUON),
    "padded queries": _scheme(10, 2, _sequence(3), model=EXTRAS),
    "fewer queries than devices": _scheme(2, None, _sequence(6)),
    "product": _scheme(
        6, 3, _sequence(3), _tensor(2), model={"window": 5}, optimizer=MUON, clip=0.1
    ),
    "ring": _scheme(6, 2, _sequence(2, "ring"), _tensor(3)),
    "zero": _scheme(6, 2, ("host", 2, Zero(3)), _tensor(3), model=EXTRAS, clip=0.1),
    "pipeline": _scheme(
        2, 1, _stages("one_f_one_b"), _sequence(2), _tensor(2), model={"layers": 2}
    ),
    "split backward": _scheme(
        6, 3, _stages("zero_bubble"), _tensor(2), model={"layers": 2, **EXTRAS}
    ),
    "lora": _scheme(6, 3, _tensor(2), model=EXTRAS, adapt=Lora(2), remat="products"),
    "packed base": _scheme(6, 2, _tensor(3), adapt=Lora(2, base="nf4")),
    "offload": _scheme(6, 3, _tensor(2), model={"layers": 2}, offload="parameters"),
}


@pytest.mark.fast_cases("3 on tensor 2", "padded queries")
@pytest.mark.parametrize("case", CASES)
def test_heads_that_do_not_divide_train_as_the_reference(case):
    """The reference engine differentiates the whole model on one device."""
    scheme = CASES[case]
    with jax.enable_x64(True):
        task = piped_task(scheme)
        program = build_program(scheme, task, SHAPES)
        program.certify()
        pair = Pair(program, ReferenceEngine(scheme, task))
        follow_copies(pair, _batch_at, steps=3, tolerance=1e-10)


def test_each_device_gets_the_key_heads_of_its_queries_and_no_more():
    for kv_heads, per_key, size in itertools.product(range(1, 9), repeat=3):
        heads = HeadShares(DeviceGroup("chip", size, ""), kv_heads * per_key, kv_heads)
        length = -(-heads.num_heads // size)
        queries = range(heads.num_heads)
        needed = [
            {query // per_key for query in queries[rank * length :][:length]}
            for rank in range(size)
        ]
        assert all(map(set.issubset, needed, heads.kv_heads.tolist(), strict=True))
        assert heads.kv_heads.shape == (size, max(map(len, needed)))
        assert set(heads.kv_heads.ravel()) == set(range(kv_heads))


def test_the_gradients_of_copies_in_bf16_are_rounded_only_once():
    heads = HeadShares(DeviceGroup("lane", 3, ""), 3, 1)
    _, pull_back = jax.vjp(heads.repeat_for_devices, jnp.ones((1, 1), jnp.bfloat16))
    # Added one by one in bf16, each 1 would be lost.
    assert pull_back(jnp.array([[256], [1], [1]], jnp.bfloat16))[0] == 258


def _list_messages(scheme, kind):
    [flow] = plan_scheme(scheme, task_of(scheme), SHAPES).traffic
    return sorted((m.dtype, m.elements) for m in flow.messages if m.kind == kind)


def test_an_all_to_all_sends_a_device_each_of_its_key_heads_once():
    scheme = _scheme(6, 3, _sequence(2), precision="bf16")
    head = 4 * 6 * 4  # The examples, the tokens of a device, and the channels.
    expected = [("u16", 4 * head)] * 4 + [("u16", 6 * head)] * 4
    assert _list_messages(scheme, "all-to-all") == expected


def test_tensor_keeps_the_weights_of_such_keys_whole():
    scheme = CASES["3 on tensor 2"]
    with jax.enable_x64(True):
        plan = plan_scheme(scheme, task_of(scheme), SHAPES)
    [kernel] = [x for x in plan.tensors if x.path.endswith("kv/kernel")]
    assert (kernel.shape, kernel.cuts) == ((12, 2, 3, 4), ())


def test_a_device_computes_only_the_key_head_of_its_queries():
    def count_flops(kv_heads):
        scheme = _scheme(12, kv_heads, _tensor(6), precision="fp32")
        task = task_of(scheme)
        plan = add_work(plan_scheme(scheme, task, SHAPES), task, SHAPES)
        return plan.work.product_flops

    # Of two or six key heads, a device needs one. Of four, some devices need two.
    assert count_flops(2) == count_flops(6) < count_flops(4)


@pytest.mark.parametrize(
    ("model", "strategy", "code"),
    [("window = 4", "zero", "D151"), ("layers = 2", "pipeline", "D105")],
)
def test_the_advice_against_a_ring_is_accepted(model, strategy, code):
    text = f"""
        model transformer {{ heads = 2; kv_heads = 1; context = 12; {model} }}
        data text {{ batch = 16 }}
        mesh {{ outer = 2; lane = 3; chip = 2 }}
        parallelism {{ {strategy} over outer; sequence over lane; tensor over chip }}
    """
    _, [refusal] = diagnose(Source("a.diamond", text))
    assert refusal.code == code
    assert refusal.help.startswith("write `method = all_to_all` over `lane`")
    advised = text.replace("sequence", "sequence(method = all_to_all)")
    assert not diagnose(Source("a.diamond", advised))[1]


def test_the_stages_of_an_own_model_need_no_method_of_sequence():
    text = "mesh { a = 2; b = 2 }; parallelism { pipeline over a; sequence over b }"
    assert not diagnose(Source("a.diamond", text))[1]
