"""What cut copies hold and send, against the formulas of the papers."""

from collections import Counter
from typing import Any

import jax
import numpy as np
import pytest

from diamond.compiler.parallelism.zero import MAX_PACKED_VALUES, _split_bucket
from diamond.compiler.plan import StrategyTraffic
from diamond.compiler.program.build import build_program
from diamond.dsl.vocabulary import Sequence, Tensor, Transformer, Zero
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.shards import EXAMPLES, MODEL, TOKENS, cut_program, cut_scheme

FP32 = 4


def _sent(flow: StrategyTraffic, kind: str) -> int:
    return sum(m.elements for m in flow.messages if m.kind == kind)


def _arguments(program) -> int:
    """Bytes that a device holds between steps: the arguments of its step."""
    arrays = jax.tree.leaves(program.executables.arrays)
    return sum(
        int(np.prod(a.sharding.shard_shape(a.shape))) * a.dtype.itemsize for a in arrays
    )


def test_stage_3_holds_one_eighth_of_parameters_and_optimizer() -> None:
    alone = cut_program(cut_scheme(precision="fp32"))
    cut = cut_program(cut_scheme(("host", 8, Zero(3)), precision="fp32"))
    whole, eighth = _arguments(alone), _arguments(cut)
    assert abs(eighth / whole - 1 / 8) < 0.05 / 8
    compiled = cut.executables.compile_step(frozenset()).memory_analysis()
    batch = EXAMPLES * TOKENS * 2 // 8
    assert compiled.argument_size_in_bytes == eighth + batch
    held = {each.name: each.bytes for each in cut.plan.memory}
    assert held["parameters"] + held["optimizer"] == eighth


@pytest.mark.fast_cases("1")
@pytest.mark.parametrize("stage", [1, 2])
def test_earlier_stages_hold_one_eighth_of_the_optimizer(stage: int) -> None:
    program = cut_program(cut_scheme(("host", 8, Zero(stage)), precision="fp32"))
    held = {each.name: each.bytes for each in program.plan.memory}
    values = program.plan.num_parameters
    assert held["parameters"] == values * FP32
    assert abs(held["optimizer"] / (2 * values * FP32) - 1 / 8) < 0.05 / 8


def test_stages_1_and_2_send_as_much_as_an_all_reduce() -> None:
    for stage in (1, 2):
        plan = cut_program(cut_scheme(("host", 4, Zero(stage)), precision="fp32")).plan
        [flow] = plan.traffic
        assert _sent(flow, "reduce-scatter") == plan.num_parameters
        assert _sent(flow, "all-gather") == plan.num_parameters // 4
        all_reduce = 2 * 3 / 4 * plan.num_parameters * FP32
        assert plan.wire_bytes()["host"] == all_reduce


def test_stage_3_gathers_again_what_the_gradient_needs() -> None:
    plan = cut_program(cut_scheme(("host", 4, Zero(3)), precision="fp32")).plan
    [flow] = plan.traffic
    [embedding] = [t.elements for t in plan.tensors if t.path == "embed"]
    # No gradient flows through the tokens, so the embedding is gathered once.
    gathered = 2 * plan.num_parameters - embedding
    assert _sent(flow, "reduce-scatter") == plan.num_parameters
    assert _sent(flow, "all-gather") == gathered // 4


def _count_messages(stage: int) -> tuple[int, int]:
    plan = cut_program(cut_scheme(("host", 4, Zero(stage)), precision="fp32")).plan
    [flow] = plan.traffic
    kinds = [message.kind for message in flow.messages]
    return kinds.count("reduce-scatter"), kinds.count("all-gather")


def test_stage_1_sends_all_layers_in_one_message() -> None:
    assert _count_messages(1) == (1, 1)


def test_at_stage_3_a_layer_crosses_in_one_message() -> None:
    layers = MODEL.layers + 3  # The embedding, the blocks, the norm and the head.
    assert _count_messages(3) == (layers, 2 * layers - 1)


def test_a_message_is_bounded_and_a_large_array_travels_alone() -> None:
    sizes = dict.fromkeys(range(20), MAX_PACKED_VALUES) | {3: MAX_PACKED_VALUES + 1}
    assert _split_bucket(sizes) == [[0, 1, 2, *range(4, 17)], [17, 18, 19], [3]]


def test_a_block_of_tensor_parallel_layers_sums_twice_each_way() -> None:
    plan = cut_program(cut_scheme(("chip", 4, Tensor()), precision="fp32")).plan
    [flow] = plan.traffic
    activations = EXAMPLES * TOKENS * MODEL.width
    assert Counter((m.kind, m.elements) for m in flow.messages) == {
        ("reduce-scatter", activations): 4 * MODEL.layers,
        # Each pass also joins the tokens after its last block.
        ("all-gather", activations // 4): 4 * MODEL.layers + 2,
        # The embedding's forward, and the head's backward.
        ("all-reduce", activations): 2,
        # The gradients of the blocks' norms.
        ("all-reduce", MODEL.width): 2 * MODEL.layers,
        # The cross entropy: the peak, the sum of exponentials and the picked logit.
        ("all-reduce", EXAMPLES * TOKENS): 3,
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "kind", "settings", "rows"),
    [
        ("ring", "collective-permute", {}, 6 * 3),
        ("ring", "collective-permute", {"remat": "block", "accumulate": 2}, 6 * 3),
        ("ring", "collective-permute", {"remat": "full"}, 8 * 3),
        ("all_to_all", "all-to-all", {}, 8),
        ("all_to_all", "all-to-all", {"remat": "block", "accumulate": 2}, 8),
        ("all_to_all", "all-to-all", {"remat": "full"}, 12),
    ],
)
def test_a_block_over_tokens_sends_so_many_times_its_queries(
    method: str, kind: str, settings: dict[str, Any], rows: int
) -> None:
    axes = ("lane", 4, Sequence(method))
    program = cut_program(cut_scheme(axes, precision="fp32", **settings))
    [flow] = program.plan.traffic
    queries = EXAMPLES * TOKENS // 4 * MODEL.width
    assert _sent(flow, kind) == rows * queries * MODEL.layers
    # The gradient of each parameter is summed once, however many microbatches.
    assert _sent(flow, "all-reduce") == program.plan.num_parameters
    assert sum(m.elements for m in flow.messages) == (
        _sent(flow, kind) + program.plan.num_parameters
    )
    program.certify()


def test_gradients_are_summed_over_tokens_in_shards() -> None:
    axes = (("host", 2, Zero(3)), ("lane", 4, Sequence("ring")))
    plan = cut_program(cut_scheme(*axes, precision="fp32")).plan
    gathers, sums = plan.traffic
    alone = cut_program(cut_scheme(axes[0], precision="fp32")).plan
    assert gathers.messages == alone.traffic[0].messages
    assert _sent(sums, "all-reduce") == plan.num_parameters // 2
    queries = EXAMPLES // 2 * TOKENS // 4 * MODEL.width
    assert _sent(sums, "collective-permute") == 6 * 3 * queries


class _Long:
    """Rows of many tokens."""

    num_classes = 16

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        shape = jax.ShapeDtypeStruct((2, 256), np.int32)
        return {"x": shape, "y": shape}


def _temporary(*axes: tuple[str, int, Any], **settings: Any) -> int:
    model = Transformer(layers=1, width=32, heads=16, context=256, expansion=2.0)
    scheme = cut_scheme(*axes, model=model, precision="fp32", **settings)
    program = build_program(
        scheme, make_task(scheme, _Long()), _Long().example_shapes()
    )
    step = program.executables.compile_step(frozenset())
    return int(step.memory_analysis().temp_size_in_bytes)


def test_eight_devices_need_one_eighth_for_a_row_of_tokens() -> None:
    alone = _temporary()
    dealt = _temporary(("lane", 8, Sequence("all_to_all")))
    assert abs(8 * dealt / alone - 1) < 0.05
    # A ring does not keep attention's weights at all.
    assert _temporary(("lane", 8, Sequence("ring"))) < alone / 32
