"""A checkpoint opens under another pipeline, under none, and in parts."""

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec

import diamond
from diamond.compiler.plan import TensorSpec
from diamond.dsl.load import load_text
from diamond.runtime.core.checkpoints import (
    CheckpointReader,
    CheckpointStore,
    orbax_writer,
    regions,
    stacks,
)
from diamond.runtime.core.checkpoints.compatibility import (
    HAS_STATISTICS,
    check_identity,
    note_changes,
)
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.checkpoints.leaves import abstract_state, name_leaves
from diamond.runtime.core.training.saving.restorer import Restorer
from diamond.runtime.core.training.saving.saved_weights import read_weights
from diamond.runtime.failures import RunError, SetupError

HEAD = """\
model transformer { layers = 4; width = 8; heads = 2; context = 8 }
data text { batch = 8 }
"""
INTERLEAVED = "schedule = interleaved, chunks = 2, microbatches = 2"
LOCAL = "consistency = local(every = 2)"
DILOCO = "consistency = local(every = 2, outer = nesterov)"


def scheme_of(stages=0, pipeline="microbatches = 2", *, sites="", train="", other=""):
    axes = ["site = 2"] * bool(sites) + ["lane = 2"] * bool(other)
    axes += [f"stage = {stages}"] * bool(stages)
    strategies = [f"{other} over lane"] * bool(other)
    strategies += [f"pipeline({pipeline}) over stage"] * bool(stages)
    text = f"{HEAD}train {{ {train} }}\n"
    text += f"mesh {{ {'; '.join(axes)} }}\n" * bool(axes)
    text += f"replicas over site {{ {sites} }}\n" * bool(sites)
    text += f"parallelism {{ {'; '.join(strategies)} }}" * bool(strategies)
    return load_text(text)[0]


def meta_of(*arguments, **options):
    return describe_run(scheme_of(*arguments, **options), "mesh", {})


def make_state(order=None):
    """Returns a state of two replicas, in which every value tells its place."""

    def make(start, is_frozen=False):
        def block(index):
            values = start + 100 * index + np.arange(12, dtype="f4").reshape(2, 2, 3)
            return values[[0, 0]] if is_frozen else values

        if order is None:
            return {str(index): block(index) for index in range(4)}
        return np.stack([0 * block(0) if x is None else block(x) for x in order], 1)

    def make_tree(**blocks):
        if order is None:
            blocks = {i: {k: x[i] for k, x in blocks.items()} for i in "0123"}
        return {"blocks": blocks, "head": {"blocks": {"w": np.ones((2, 4), "f4")}}}

    return {
        "step": np.array(1, np.int32),
        "params": make_tree(w=make(1000), base=make(2000, True)),
        "average": make_tree(w=make(3000), base=make(2000, True)),
        "optimizer": {"blocks": {"mu": make_tree(w=make(4000))}},
        "variables": {"blocks": make_tree(mean=make(5000))["blocks"]},
    }


def place(state):
    """Shards the replicas over devices, and also the next dim."""
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("site", "stage"))
    sharding = NamedSharding(mesh, PartitionSpec("site", "stage"))
    return jax.tree.map(lambda x: jax.device_put(x, sharding) if x.ndim else x, state)


LAYOUTS = {
    "none": (None, ()),
    "plain": ((0, 1, 2, 3), (2,)),
    "interleaved": ((0, 2, 1, 3), (2, INTERLEAVED)),
    "unequal": ((0, None, None, 1, 2, 3), (2, "blocks = [1, 3]")),
    "unequal_chunks": (
        (3, 0, 1, 2, None, None),
        (2, f"{INTERLEAVED}, blocks = [3, 1]"),
    ),
    "separate": (None, (2, INTERLEAVED)),
}


def save(folder, layout, **more):
    order, arguments = LAYOUTS[layout]
    meta = meta_of(*arguments, sites=LOCAL)
    meta |= {"blocks": "separate"} if layout == "separate" else {}
    frozen = [TensorSpec(f"blocks/{i}/base", (2, 3), "float32") for i in range(4)]
    frozen = (
        [TensorSpec("blocks/base", (len(order), 2, 3), "float32")] if order else frozen
    )
    store = CheckpointStore(folder, frozen_tensors=frozen)
    store.save(1, place(make_state(order)) | more, meta)
    assert list(folder.glob("frozen-*"))
    return store


def open_as(folder, layout):
    order, arguments = LAYOUTS[layout]
    stacking = stacks.find_stacking(scheme_of(*arguments, sites=LOCAL))
    return CheckpointReader(folder, stacking=stacking), place(make_state(order))


def assert_same(state, expected):
    state, expected = name_leaves(state), name_leaves(expected)
    assert state.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_array_equal(state[name], array, name, strict=True)
        assert getattr(state[name], "sharding", 0) == getattr(array, "sharding", 0)


@pytest.mark.fast_cases("interleaved")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_layout_opens_as_every_other(tmp_path, layout):
    save(tmp_path, layout)
    for other in ("none", "plain", "interleaved", "unequal", "unequal_chunks"):
        reader, expected = open_as(tmp_path, other)
        assert reader.matches(1, expected)
        assert_same(reader.restore(1, abstract_state(expected)), expected)
    weights = read_weights(reader, 1)
    for index, block in make_state()["params"]["blocks"].items():
        np.testing.assert_array_equal(weights[f"blocks.{index}.w"], block["w"].mean(0))


@pytest.mark.slow
def test_arrays_in_files_of_their_own_are_read_too(tmp_path, monkeypatch):
    write = orbax_writer.start_write
    monkeypatch.setattr(orbax_writer, "start_write", lambda *x: write(*x[:3], False))
    save(tmp_path, "interleaved")
    assert not list(tmp_path.rglob("*.ocdbt"))
    reader, expected = open_as(tmp_path, "none")
    assert_same(reader.restore(1, expected), expected)

    # A part needs no other files than its own, and a missing one is never zeros.
    (tmp_path / "step-00000001/state/state/params/blocks/w/c/1/1/0/0").unlink()
    blocks = make_state()["params"]["blocks"]
    part = {"params": {"blocks": {"2": blocks["2"]}}}
    assert_same(reader.restore_part(1, part), part)
    with pytest.raises(RunError, match="step 1 could not be read"):
        reader.restore_part(1, {"params": {"blocks": {"1": blocks["1"]}}})


@pytest.mark.fast_cases("interleaved")
@pytest.mark.parametrize("layout", ["interleaved", "separate"])
def test_a_stage_reads_its_part_of_one_replica(tmp_path, layout):
    store, whole = save(tmp_path, layout), make_state()
    part = {
        "params": {"blocks": {"1": whole["params"]["blocks"]["1"]}},
        "average": {"blocks": {"2": whole["average"]["blocks"]["2"]}},
        "optimizer": whole["optimizer"],
    }
    assert_same(store.restore_part(1, place(part)), place(part))
    own = jax.tree.map(lambda x: jax.device_put(x[1:]), part) | {"step": whole["step"]}
    assert_same(store.restore_part(1, abstract_state(own), replica=1), own)
    with pytest.raises(SetupError, match="has 2 replicas, so replica 2 cannot"):
        store.restore_part(1, own, replica=2)
    with pytest.raises(SetupError, match=r"saved float32\[2,2,3\], now float32\[1,2"):
        store.restore_part(1, own)
    beyond = {"params": {"blocks": {"4": whole["params"]["blocks"]["1"]}}}
    with pytest.raises(SetupError, match="params/blocks/4/w: saved nothing"):
        store.restore_part(1, beyond)


@pytest.mark.slow
def test_a_stack_of_many_chunks_is_read_in_slices(tmp_path, monkeypatch):
    monkeypatch.setattr(orbax_writer, "PIECE_BYTES", 24)
    stack = jax.numpy.arange(4 * 19 * 3, dtype="bfloat16").reshape(4, 19, 3)
    store = CheckpointStore(tmp_path)
    store.save(1, {"params": {"blocks": {"w": stack}}}, meta_of(2, INTERLEAVED))
    path, context = store.path(1) / "state", regions.ts.Context()
    chunks = regions.open_array(path, "params/blocks/w", context).chunk_layout
    assert chunks.read_chunk.shape == (1, 4, 3)
    part = {"params": {"blocks": {"1": {"w": stack[2]}}}}
    assert_same(store.restore_part(1, part), part)


@pytest.mark.slow
def test_a_rule_never_keeps_the_state_of_other_blocks(tmp_path):
    rules = place({"site.0": {"anchor": np.ones((2, 4), "f4")}})
    save(tmp_path, "interleaved", rules=rules)
    reader, expected = open_as(tmp_path, "plain")
    with pytest.raises(SetupError, match=r"rules/site\.0/anchor: saved nothing"):
        reader.restore(1, expected | {"rules": rules})


@pytest.mark.slow
def test_no_block_is_dropped_to_fit_a_shorter_stack(tmp_path):
    save(tmp_path, "none")
    reader, _ = open_as(tmp_path, "plain")
    with pytest.raises(SetupError, match="do not match"):
        reader.restore(1, place(make_state((0, 1))))


def test_whatever_moves_the_rounding_of_a_codec_is_noted():
    def is_noted(saved, current):
        note_changes(saved, current, (notes := []).append)
        return any("its rounding moves" in note for note in notes)

    codec, hosted = "compression = rotated, microbatches = 2", {"blocks": "separate"}
    coded, cut = meta_of(2, codec), meta_of(2, f"{codec}, blocks = [3, 1]")
    assert is_noted(coded, meta_of(2, codec, train="accumulate = 2"))
    # The two engines choose different cuts, unless the scheme has one.
    assert is_noted(coded, coded | hosted) and is_noted(coded | hosted, coded)
    assert not is_noted(cut, cut | hosted)
    assert not is_noted(coded, coded)
    assert not is_noted(meta_of(2), meta_of(2, train="accumulate = 2") | hosted)


def test_only_another_mesh_is_called_resharding():
    notes = []
    note_changes(meta_of(2), meta_of(2, "microbatches = 4"), notes.append)
    note_changes(meta_of(2), meta_of(4), notes.append)
    same, other = notes
    assert same.startswith("the same mesh") and other.startswith("resharding")


def test_what_a_pipeline_may_change():
    plain, rotated = meta_of(2), "compression = rotated, microbatches = "
    for other in (meta_of(), meta_of(4, "schedule = gpipe"), meta_of(2, INTERLEAVED)):
        assert check_identity(plain, other) == check_identity(other, plain) == []

    coded, moved, notes = meta_of(2, f"{rotated}2"), meta_of(4, f"{rotated}4"), []
    assert check_identity(coded, moved) == []
    note_changes(coded, moved, notes.append)
    assert "its rounding moves" in notes[-1]
    for other in (plain, meta_of(), meta_of(2, "compression = rotated(bits = 2)")):
        with pytest.raises(SetupError, match=r"(?s)compression of the pipe.*--change"):
            check_identity(coded, other)

    experts = {"other": "expert(experts = 2)"}
    for saved, options in (
        (plain | {HAS_STATISTICS: True}, {}),
        (meta_of(2, **experts), experts),
    ):
        assert check_identity(saved, meta_of(4, **options)) == []
        for arguments in ((), (2, "microbatches = 4")):
            with pytest.raises(SetupError, match="microbatches of the pipeline: saved"):
                check_identity(saved, meta_of(*arguments, **options))

    # The digest of an optimizer from Python depends on whether the blocks are stacked.
    saved, current = (
        describe_run(scheme_of(2), "mesh", {}, {"train.optimizer": text})
        for text in ("an optax transformation 00", "an optax transformation 11")
    )
    assert check_identity(saved | {"blocks": "separate"}, current) == []
    with pytest.raises(SetupError, match=r"train\.optimizer: saved"):
        check_identity(saved, current)

    saved, current = (describe_run(scheme_of(n), "reference", {}) for n in (2, 4))
    with pytest.raises(SetupError, match="mesh: saved stage = 2, now stage = 4"):
        check_identity(saved, current)


@pytest.fixture
def fp64():
    jax.config.update("jax_enable_x64", True)
    yield "precision = fp64"
    jax.config.update("jax_enable_x64", False)


# These make every kind of change: to none, from none, to fewer stages, and of order.
CHANGES = [(2,), (), (2, INTERLEAVED), (3,), (2,)]
TRAINING = {
    "adamw": "optimizer = adamw(lr = 0.01); average = ema",
    "muon": "optimizer = muon(lr = 0.01)",
    "lora": "optimizer = adamw(lr = 0.01); adapt = lora(rank = 2); average = ema",
    "groups": "optimizer = adam(lr = 0.01); groups = ["
    'group(paths = ["*/mlp/*"], optimizer = sgd(lr = 0.1, momentum = 0.9)), '
    'group(paths = ["*/attention/*"], frozen = true), '
    'group(paths = ["blocks/1/*"], rate = 0.5)]',
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TRAINING)
def test_other_stages_take_the_same_steps(tmp_path, fp64, name):
    # With sites, each change falls in the middle of a round or at its end, in turn.
    sites = LOCAL if name == "lora" else ""
    for steps, arguments in enumerate(CHANGES, 1):
        train = f"{fp64}; {TRAINING[name]}; steps = {3 * steps}"
        diamond.run(scheme_of(*arguments, sites=sites, train=train), tmp_path / "moved")
    result = diamond.run(scheme_of(sites=sites, train=train), tmp_path / "same")
    states = (diamond.restore(result.program, tmp_path / x) for x in ("moved", "same"))
    for one, other in zip(*map(jax.tree.leaves, states), strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=1e-10)


@pytest.mark.slow
def test_a_checkpoint_of_separate_stages_resumes_on_the_mesh(tmp_path, fp64):
    def run(folder, steps, *arguments):
        scheme = scheme_of(*arguments, train=f"{fp64}; steps = {steps}")
        return diamond.run(scheme, tmp_path / folder).program

    program = run("stages", 2)
    store = CheckpointStore(tmp_path / "stages/checkpoints")
    pipeline = meta_of(2, INTERLEAVED, train=f"{fp64}; steps = 2")
    meta = store.metadata(2)
    meta["fields"] |= pipeline["fields"]
    meta |= {"scheme": pipeline["scheme"], "blocks": "separate"}
    store.save(2, store.restore(2, program.abstract_state), meta)
    run("same", 4)
    expected = diamond.restore(program, tmp_path / "same")
    start = store.path(2)
    for folder, arguments in (("none", ()), ("stacked", (2, INTERLEAVED))):
        scheme = scheme_of(*arguments, train=f"{fp64}; steps = 4")
        diamond.run(scheme, tmp_path / folder, branch_from=start)
        state = diamond.restore(program, tmp_path / folder)
        for one, other in zip(*map(jax.tree.leaves, (state, expected)), strict=True):
            np.testing.assert_allclose(one, other, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D06[23]")
def test_outer_momentum_starts_anew_in_the_middle_of_a_round(
    tmp_path, capfd, monkeypatch
):
    def run(steps, *arguments):
        scheme = scheme_of(*arguments, sites=DILOCO, train=f"steps = {steps}")
        return diamond.run(scheme, tmp_path).program

    run(1, 2)
    resume = Restorer.restore_or_init

    def resume_and_roll_back(self):
        state, changes = resume(self)
        assert_same(self.restore_latest(), state)
        return state, changes

    monkeypatch.setattr(Restorer, "restore_or_init", resume_and_roll_back)
    run(3)
    assert "resetting `rules/site.0`" in capfd.readouterr().err


class Block(nnx.Module):
    def __init__(self, rngs, has_norm):
        self.linear = nnx.Linear(8, 8, rngs=rngs)
        self.norm = nnx.BatchNorm(8, rngs=rngs) if has_norm else nnx.identity
        self.dropout = nnx.Dropout(0.2, rngs=rngs)

    def __call__(self, x):
        return x + self.dropout(jax.nn.tanh(self.norm(self.linear(x))))


class Embed(nnx.Linear):
    def __call__(self, x):
        return super().__call__(x.reshape(len(x), -1))


class Net(nnx.Module):
    def __init__(self, has_norm):
        rngs = nnx.Rngs(0)
        self.embed = Embed(64, 8, rngs=rngs)
        self.blocks = nnx.List([Block(rngs, has_norm) for _ in range(4)])
        self.head = nnx.Linear(8, 10, rngs=rngs)

    def __call__(self, x):
        x = self.embed(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


@pytest.mark.slow
@pytest.mark.parametrize("has_norm", [False, True])
def test_an_own_model_and_optimizer_change_their_stages(tmp_path, fp64, has_norm):
    def label(params):
        return {name: "blocks" if name == "blocks" else "ends" for name in params}

    def run(folder, steps, pipeline=None, ends=None):
        text = f"data digits {{ batch = 8 }}\ntrain {{ {fp64}; steps = {steps} }}\n"
        if pipeline:
            text += "mesh { stage = 2 }\n"
            text += f"parallelism {{ pipeline({pipeline}) over stage }}"
        parts = {"blocks": optax.adam(0.01), "ends": ends or optax.sgd(0.1, 0.9)}
        own = {"model": Net(has_norm), "optimizer": optax.partition(parts, label)}
        return diamond.run(load_text(text)[0], tmp_path / folder, **own).program

    run("moved", 2, INTERLEAVED)
    last = "microbatches = 2" if has_norm else None
    if has_norm:
        with pytest.raises(SetupError, match="microbatches of the pipeline: saved 2"):
            run("moved", 4)
    else:
        with pytest.raises(SetupError, match="arrays do not match"):
            run("moved", 4, ends=optax.adam(0.1))
    run("moved", 4, last)
    program = run("same", 4, last)
    states = (diamond.restore(program, tmp_path / x) for x in ("moved", "same"))
    for one, other in zip(*map(jax.tree.leaves, states), strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=1e-10)
