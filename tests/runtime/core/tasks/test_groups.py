"""Groups of parameters: each is frozen, or has its own optimizer or rate."""

from dataclasses import replace

import jax
import numpy as np
import optax
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.runtime.core.reference.engine import ReferenceEngine
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.autoconfig.trial import shrink_scheme
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair

pytestmark = pytest.mark.filterwarnings("ignore:D153")
MLP = "model mlp { width = 8; layers = 2 }\ndata digits { batch = 8 }\n"
LM = """model transformer { layers = 4; width = 8; heads = 2; context = 4 }
data text { batch = 8 }
"""
SERVER = "mesh { a = 2 }\nreplicas over a { centralization = parameter_server }\n"
ONEBIT = "mesh { a = 2 }\nreplicas over a { compression = onebit(start = 1) }\n"
GROUPS = """groups = [
  group(paths = ["embed*", "blocks/*/mlp/down/*"], frozen = true),
  group(paths = ["*norm*"], optimizer = sgd(lr = 0.5, momentum = 0.5)),
  group(paths = ["blocks/1/*"], rate = 0.1),
]"""


def over(strategy):
    return f"mesh {{ a = 2 }}\nparallelism {{ {strategy} over a }}\n"


@pytest.fixture
def load(tmp_path):
    def load(text, train):
        jax.config.update("jax_enable_x64", "fp64" in train)
        path = tmp_path / "a.diamond"
        path.write_text(f"{text}\ntrain {{ {train} }}")
        return diamond.load(path)

    return load


def name_arrays(params):
    flat = flatten_mapping(params).items()
    return {"/".join(map(str, path)): np.array(x) for path, x in flat}


def find_changes(scheme, **parts):
    """Returns how three certified steps move each parameter."""
    program, data = diamond.compile(scheme, **parts), diamond.open_data(scheme)
    program.certify()
    state = program.init(jax.random.key(0))
    before = name_arrays(program.params(state))
    for step in range(3):
        state, _ = program.step(state, data.batch_at(step))
    return {k: x - before[k] for k, x in name_arrays(program.params(state)).items()}


def assert_alike(found, expected):
    assert found.keys() == expected.keys()
    for path, array in expected.items():
        np.testing.assert_allclose(found[path], array, 0, 1e-10, err_msg=path)


def follow_reference(scheme):
    program = diamond.compile(scheme)
    program.certify()
    pair = Pair(program, ReferenceEngine(program.scheme, program.task))
    follow_copies(pair, diamond.open_data(scheme).batch_at, steps=3, tolerance=1e-10)


def write_in_optax():
    """Returns `GROUPS` beside `adamw(lr = 0.01)`, with `clip = 0.1`."""

    def label(keys, _):
        path = jax.tree_util.keystr(keys, simple=True, separator="/")
        if path.startswith("embed") or "/down/" in path:
            return "frozen"
        return "norm" if "norm" in path else "slow" if "/1/" in path else "rest"

    def partition(norm, slow, rest):
        parts = {
            "frozen": optax.set_to_zero(),
            "norm": norm,
            "slow": slow,
            "rest": rest,
        }
        return optax.partition(parts, lambda x: jax.tree.map_with_path(label, x))

    return optax.chain(
        partition(*[optax.identity()] * 3),
        optax.clip_by_global_norm(0.1),
        partition(optax.sgd(0.5, 0.5), optax.adamw(0.001), optax.adamw(0.01)),
    )


PIPELINE = over("pipeline(microbatches = 2, chunks = 2, schedule = interleaved)")
LAYOUTS = {
    "zero": (over("zero(stage = 3)"), "remat = block", None),
    "tensor": (over("tensor"), "", None),
    "pipeline": (PIPELINE, "", None),
    "pipeline, from Python": (PIPELINE, "", optax.adamw(0.01)),
    "offloaded optimizer": (over("zero(stage = 1)"), "offload = optimizer", None),
    "offloaded parameters": ("", "offload = parameters", None),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_groups_equal_plain_optax_on_one_device(load, name):
    mesh, extra, optimizer = LAYOUTS[name]
    train = f"precision = fp64; optimizer = adamw(lr = 0.01); clip = 0.1; {GROUPS}"
    expected = find_changes(load(LM, "precision = fp64"), optimizer=write_in_optax())
    scheme = load(LM + mesh, f"{train}; {extra}")
    assert_alike(find_changes(scheme, optimizer=optimizer), expected)


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [over("zero"), PIPELINE], ids=["zero", "pipeline"])
def test_a_group_of_muon_follows_the_reference_engine(load, mesh):
    muon = '[group(paths = ["*/up/*"], optimizer = muon(lr = 0.02)),'
    train = f"precision = fp64; clip = 0.1; {GROUPS.replace('[', muon, 1)}"
    follow_reference(load(LM + mesh, train))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layers", "extra", "setting"),
    [
        (16, "remat = block", "frozen = true"),
        (4, "offload = parameters", "rate = 3, optimizer = adam(lr = 0.01)"),
    ],
    ids=["loop", "offload"],
)
def test_blocks_that_share_a_program_may_differ(load, layers, extra, setting):
    text = LM.replace("layers = 4", f"layers = {layers}")
    groups = f'groups = [group(paths = ["blocks/[02]/*"], {setting})]'
    train = f"precision = fp64; clip = 0.1; {groups}; {extra}"
    follow_reference(load(text + over("zero(stage = 3)"), train))


FROZEN = """groups = [group(paths = ["hidden/0/*"], frozen = true),
  group(paths = ["head/*"], optimizer = sgd(lr = 0.1, momentum = 0.9))]"""


def test_a_frozen_group_has_no_state_and_is_not_sent(load):
    program = diamond.compile(load(MLP + "mesh { a = 2 }\nreplicas over a {}", FROZEN))
    hidden, head = 8 * 8 + 8, 8 * 10 + 10
    assert program.plan.optimizer_bytes == 4 * (2 * hidden + head + 1)
    assert {row.elements for row in program.certify().rows} == {hidden + head}
    text = program.explain()
    assert "90 values in `head/bias` and `head/kernel`" in text


@pytest.mark.slow
def test_a_run_resumes_only_with_its_groups(load, tmp_path):
    whole = diamond.run(load(MLP, f"steps = 4; {FROZEN}"), tmp_path / "whole")
    for steps, mesh in ((2, ""), (3, ""), (4, over("zero"))):
        parts = diamond.run(
            load(MLP + mesh, f"steps = {steps}; {FROZEN}"), tmp_path / "b"
        )
    assert parts.metrics["loss"] == pytest.approx(whole.metrics["loss"], rel=1e-6)
    with pytest.raises(SetupError, match=r"train\.groups"):
        diamond.run(load(MLP, FROZEN.replace("0.1", "0.2")), tmp_path / "whole")


@pytest.mark.parametrize(
    ("text", "group", "message"),
    [
        (MLP, '["hed/*"]', "D088.*names are `head/bias`"),
        (MLP, '["h*"]), group(paths = ["head/*"]', "earlier groups"),
        (MLP, '["*"], frozen = true', "all parameters are frozen"),
        (MLP, "[]", "no `paths`"),
        (MLP, '["head/*"], frozen = true, rate = 2', "takes no"),
        (LM + PIPELINE, '["head/*"], optimizer = lamb(lr = 1)', "D080"),
        (MLP + ONEBIT, '["head/*"], frozen = true', "one Adam"),
        (MLP + SERVER, '["head/*"], rate = 2', "flat shards"),
        (LM + PIPELINE, '["blocks/0/*"], frozen = true', "one array"),
    ],
    ids=range(9),
)
def test_refusals(load, text, group, message):
    with pytest.raises((ValueError, diamond.SchemeError), match=message):
        diamond.compile(load(text, f"groups = [group(paths = {group})]"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "clauses",
    [
        "compression = ternary",
        "compression = randomk(density = 0.5)",
        "compression = powersgd(rank = 1)",
        "compression = qsgd(bucket = 6)",
        "compression = qsgd(bucket = 6); consistency = local(every = 2, fragments = 2)",
        "compression = int8(feedback = false); centralization = gossip",
        "centralization = gossip(topology = chain, push_sum = true)",
        "consistency = hogwild",
    ],
)
def test_the_reference_neither_sends_nor_counts_what_is_frozen(load, clauses):
    mesh = f"mesh {{ a = 4 }}\nreplicas over a {{ {clauses} }}"
    follow_reference(load(MLP + mesh, f"precision = fp64; {FROZEN}"))


@pytest.mark.slow
def test_the_reference_counts_no_frozen_bucket_of_zero(load):
    mesh = over("zero(stage = 2, compression = qsgd(bucket = 8))")
    follow_reference(load(MLP + mesh, f"precision = fp64; {FROZEN}"))


def test_the_planner_measures_a_pretrained_model_with_its_groups(load):
    scheme = load(MLP, 'groups = [group(paths = ["head/*"], anew = true)]')
    train = replace(scheme.train, pretrained="a.safetensors")
    assert not shrink_scheme(scheme, 200).train.groups
    assert shrink_scheme(replace(scheme, train=train), 200).train.groups == train.groups
