"""A user's model whose stages XLA shards: it trains as on one device."""

import functools
import math
import re
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.actors.stages.cut import cut_model
from diamond.compiler.program.program import Program
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers import compilers
from tests.helpers.modules import next_tokens
from tests.helpers.sharded_stages import (
    Block,
    Tied,
    batch_at,
    compile_tied,
    make_scheme,
)

STAGES = "pipeline(microbatches = 2) over stage"
TENSOR = "tensor over chip"


def staged(arguments: str) -> str:
    return f"pipeline(microbatches = 2, {arguments}) over stage; {TENSOR}"


LAYOUTS = {
    "2 x 2": ("stage = 2; chip = 2", f"{STAGES}; {TENSOR}"),
    "3 x 2": ("stage = 3; chip = 2", staged("blocks = [2, 1, 1]")),
    "2 x 3": ("stage = 2; chip = 3", staged("schedule = gpipe, blocks = [1, 3]")),
    "interleaved": (
        "stage = 2; chip = 2",
        staged("schedule = interleaved, chunks = 2, blocks = [3, 1]"),
    ),
    "zero_bubble": (
        "stage = 2; chip = 2",
        staged("schedule = zero_bubble, blocks = [3, 1]"),
    ),
    **{
        f"stages and zero {n}": (
            "stage = 2; host = 2; chip = 2",
            f"{STAGES}; zero(stage = {n}) over host; {TENSOR}",
        )
        for n in (1, 2, 3)
    },
    "stages and sequence": ("stage = 2; lane = 2", f"{STAGES}; sequence over lane"),
    "stages and experts": (
        "stage = 2; lane = 2",
        f"{STAGES}; expert(experts = 2) over lane",
    ),
    "stages, and zero along sequence": (
        "stage = 2; lane = 3",
        f"{STAGES}; sequence over lane; zero(stage = 3) over lane",
    ),
    "stages, sequence and tensor": (
        "stage = 2; lane = 2; chip = 2",
        f"{STAGES}; sequence over lane; {TENSOR}",
    ),
    "stages, experts and tensor": (
        "stage = 2; lane = 2; chip = 2",
        f"{STAGES}; expert(experts = 2) over lane; {TENSOR}",
    ),
    "stages, and zero along and beside sequence": (
        "stage = 2; host = 2; lane = 2",
        f"{STAGES}; zero over host; zero over lane; sequence over lane",
    ),
    "tensor": ("chip = 3", TENSOR),
    **{
        f"zero {n}": ("host = 3; chip = 2", f"zero(stage = {n}) over host; {TENSOR}")
        for n in (1, 3)
    },
    "zero over two axes": (
        "node = 2; host = 2; chip = 2",
        f"zero(stage = 3) over node; zero(stage = 3) over host; {TENSOR}",
    ),
    "zero along sequence": (
        "lane = 3; chip = 2",
        f"sequence over lane; zero(stage = 3) over lane; {TENSOR}",
    ),
}


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


def train(program: Program) -> tuple[Any, dict[str, Any]]:
    """Returns the state after three steps, and all that the program has computed."""
    state, losses = program.init(jax.random.key(0)), []
    for step in range(3):
        state, metrics = program.step(state, batch_at(step))
        losses.append(np.mean(metrics["loss"]))
    params = program.task.export(program.member_params(state, 0))
    held_out = program.evaluate(state, batch_at(9))["loss"]
    return state, {"params": params, "losses": losses, "held_out": held_out}


@functools.cache
def train_alone() -> dict[str, Any]:
    return train(compile_tied(make_scheme()))[1]


def assert_close(actual: Any, expected: Any) -> None:
    close = functools.partial(np.testing.assert_allclose, rtol=1e-9, atol=1e-11)
    jax.tree.map(close, actual, expected)


def assert_as_in_reference(program: Program, state: Any) -> None:
    engine = ReferenceEngine(program.scheme, program.task)
    start = program.member_params(program.init(jax.random.key(0)), 0)
    truth = engine.make_state([start] * engine.num_members)
    for step in range(3):
        truth, _ = engine.step(truth, batch_at(step))
    assert_close(program.member_params(state, 0), engine.member_params(truth, 0))


@pytest.mark.fast_cases("2 x 2")
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.filterwarnings("ignore:D114")  # Two experts need no `capacity`.
def test_it_equals_one_device_and_the_reference_and_certifies(layout: str) -> None:
    program = compile_tied(make_scheme(*LAYOUTS[layout]))
    state, results = train(program)
    assert_close(results, train_alone())
    assert_as_in_reference(program, state)
    program.certify()
    # All parameters are sharded, and the vocabulary of 53 is padded for that.
    sizes = program.plan.axis_sizes
    for leaf in jax.tree.leaves(state.params) if "chip" in sizes else ():
        count = sizes["chip"] * (sizes.get("stage", 1) if leaf.ndim > 2 else 1)
        assert max(x.data.size for x in leaf.addressable_shards) * count <= leaf.size


@pytest.mark.slow
@pytest.mark.parametrize("stage", [1, 3])
def test_replicas_take_zero_beside_a_sharded_vocabulary(stage: int) -> None:
    strategies = f"zero(stage = {stage}) over host; {TENSOR}"
    program = compile_tied(make_scheme("site = 2; host = 2; chip = 2", strategies))
    assert_close(train(program)[1], train_alone())
    program.certify()


def test_a_device_holds_and_sends_only_its_share() -> None:
    program = compile_tied(make_scheme(*LAYOUTS["stages and zero 3"]))
    shards = {t.path: t.shape for t in program.plan.local_tensors}
    assert shards == {
        "blocks/down": (2, 2, 6, 5),
        "blocks/up/kernel": (2, 10, 6),
        "embed/embedding": (27, 5),
    }
    sent = Counter[tuple[str, str]]()
    for traffic in program.plan.traffic:
        for message in traffic.messages:
            sent[traffic.name, message.kind] += message.elements
    # ZeRO sends the parameters once, and the stages sum only shards of the ends.
    owned = sum(map(math.prod, shards.values()))
    assert sent["host.zero", "all-gather"] == owned
    assert sent["host.zero", "reduce-scatter"] == 2 * owned
    assert sent["stage.pipeline", "all-reduce"] == 27 * 5 + 1
    assert "each stage computes all passes of a tick" in program.explain()


@pytest.mark.slow
def test_xla_permutes_within_branches_that_all_stages_take() -> None:
    chosen = compile_tied(make_scheme(*LAYOUTS["3 x 2"])).certify().chosen
    permutes = [row for row in chosen if row.kind == "collective-permute"]
    assert len(permutes) == 3
    assert len({row.elements for row in permutes}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh", "strategies", "settings"),
    [
        ("site = 2; stage = 2; chip = 2", f"{STAGES}; {TENSOR}", "remat = block"),
        (*LAYOUTS["stages and zero 2"], "accumulate = 3"),
        (*LAYOUTS["stages and zero 3"], "adapt = lora(rank = 2)"),
        (
            "stage = 2; host = 2; chip = 2",
            staged("compression = int8(block = 4)") + "; zero over host",
            "",
        ),
        (
            "stage = 2; lane = 2",
            f"{STAGES}; sequence over lane".replace(")", ", compression = int8)"),
            "",
        ),
    ],
    ids=["replicas", "accumulate", "adapters", "codec", "codec and sequence"],
)
def test_other_settings_mean_the_same(
    mesh: str, strategies: str, settings: str
) -> None:
    scheme = make_scheme(mesh, strategies, f"precision = fp64; {settings}")
    program = compile_tied(scheme)
    assert_as_in_reference(program, train(program)[0])
    program.certify()


@pytest.mark.slow
def test_batch_statistics_are_those_of_stages_without_tensor() -> None:
    class Normed(Block):
        def __init__(self, rngs: nnx.Rngs) -> None:
            super().__init__(rngs)
            norm = nnx.BatchNorm(self.up.out_features, rngs=rngs)
            self.up = nnx.Sequential(self.up, norm)

    def model(rngs: nnx.Rngs) -> Tied:
        tied = Tied(rngs)
        tied.blocks = nnx.List([Normed(rngs) for _ in range(2)])
        return tied

    mesh, strategies = LAYOUTS["stages and zero 1"]
    scheme = make_scheme(mesh, f'{strategies}; shard "*/kernel" (_, mlp)')
    plain = make_scheme("stage = 2; host = 2", f"{STAGES}; zero over host")
    program = compile_tied(scheme, model=model)
    assert_close(train(program)[1], train(compile_tied(plain, model=model))[1])
    program.certify()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (LAYOUTS["stages and zero 3"], ()),
        ((), LAYOUTS["stages and zero 3"]),
        (LAYOUTS["2 x 2"], ("stage = 2", STAGES)),
    ],
    ids=["to one device", "from one device", "without tensor"],
)
def test_a_run_resumes_in_another_layout(
    tmp_path: Path, before: Any, after: Any
) -> None:
    data = diamond.dataset(batch_at)

    def run(layout: Any, out: str, steps: int) -> Any:
        scheme = make_scheme(*layout)
        scheme = replace(scheme, train=replace(scheme.train, steps=steps))
        parts = {"model": Tied, "loss": next_tokens, "data": data}
        result = diamond.run(scheme, tmp_path / out, progress=False, **parts)
        return jax.tree.leaves(nnx.state(result.load_model(), nnx.Param))

    halfway = run(before, "moved", 2)
    moved, alone = run(after, "moved", 4), run((), "alone", 4)
    assert_close(moved, alone)
    assert not np.allclose(halfway[0], moved[0])


@pytest.mark.slow
def test_it_certifies_for_a_gpu_whose_stages_take_the_same_branches() -> None:
    code = "from tests.helpers.sharded_stages import certify_for; certify_for('h100')"
    text = compilers.run_with_compilers([sys.executable, "-c", code], "h100")
    assert text.startswith("certified")
    permutes = re.findall(r"at stage \d: (collective-permute over chip .*)", text)
    assert set(Counter(permutes).values()) == {2}


@pytest.mark.parametrize(
    ("strategies", "code", "words"),
    [
        (
            f'zero over lane; {TENSOR}; shard "blocks/0/up/kernel" (_, mlp)',
            "D108",
            "`blocks/0/up/kernel` and `blocks/1/up/kernel` would be sharded differ",
        ),
        (f'zero over lane; {TENSOR}; shard "blocks/up/*" (_, mlp)', "D107", "blocks/0"),
    ],
    ids=["one block", "no block"],
)
def test_what_the_stages_cannot_take_is_refused(
    strategies: str, code: str, words: str
) -> None:
    scheme = make_scheme("stage = 2; lane = 2; chip = 2", f"{STAGES}; {strategies}")
    with pytest.raises(SchemeError) as refusal:
        compile_tied(scheme)
    [diagnostic] = refusal.value.diagnostics
    assert diagnostic.code == code
    assert words in f"{diagnostic.message} {diagnostic.help}"


def test_stages_on_hosts_of_their_own_are_refused() -> None:
    hosted = find_hosted_pipeline(make_scheme(*LAYOUTS["2 x 2"]))
    assert hosted is not None
    program = compile_tied(hosted.join_stages())
    with pytest.raises(ValueError, match="`chip`, or use the mesh engine"):
        cut_model(hosted, program.task, program.executables.batch_shapes)
