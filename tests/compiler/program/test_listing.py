"""The listing of `diamondc compile` is short, and sends what the certificate says."""

import ast
import re
from collections import Counter
from pathlib import Path

import jax
import pytest

import diamond
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import ITEM_BYTES
from diamond.compiler.program.build import build_program
from diamond.compiler.program.listing.listing import format_listing
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from tests.compiler.test_drawn_features import build
from tests.helpers import products
from tests.helpers.drawn_terms import TERM_DRAWS, draw_term_with
from tests.helpers.drawn_terms import plugins as plugins
from tests.helpers.listings import Reader, assert_lists_the_plan
from tests.helpers.odd_meshes import choose_tokens, compile_odd, draw_odd
from tests.helpers.schemes import FEATURES, draw_with, examples_of, task_of, tiny_batch

MLP = "model mlp { width = 16; layers = 1 }; data digits { batch = 120 }\n"
UPDATE = "params, opt_state = sgd(params, opt_state, grads)"
SHARDED = """
model transformer {{ layers = {}; width = 16; heads = 2; context = 8; {} }}
data text {{ batch = 8 }}
train {{ precision = bf16; clip = 1 }}
mesh {{ node = 2; gpu = 2; chip = 2 }}
parallelism {{ zero(stage = 3) over node, gpu; tensor over chip }}
"""


def list_text(text):
    """Returns the listing of a scheme's text, after holding it against the plan."""
    session = open_session(load_text(text)[0], Path(), engine=None)
    listing = format_listing(session.plan, session.task, session.step_shapes)
    assert_lists_the_plan(listing, session.plan)
    return listing


def list_code(listing):
    """Returns the step's statements, without comments."""
    return ast.unparse(ast.parse(listing).body[-1].body).splitlines()


def test_a_listing_has_the_rows_of_the_certificate():
    scheme = diamond.loads(
        f"{MLP}mesh {{ site = 2; chip = 3 }}; parallelism {{ zero over chip }}\n"
        "replicas over site { compression = int8 }"
    )
    program = diamond.compile(scheme)
    certified = Counter()
    for row in program.certify().rows:
        certified[row.axis, row.kind, ITEM_BYTES[row.dtype]] += row.bytes
    assert len(certified) >= 4
    assert Reader(program.emit("jax"), 0, 0).sent == certified


@pytest.mark.parametrize(
    ("layers", "options"),
    [
        (4, ""),
        pytest.param(80, "", marks=pytest.mark.slow),
        pytest.param(15, "bias = all; norm = layernorm", marks=pytest.mark.slow),
    ],
)
def test_a_sharded_transformer_fits_on_two_screens(layers, options):
    listing = list_text(SHARDED.format(layers, options))
    assert len(listing.splitlines()) <= 80
    assert max(map(len, listing.splitlines())) <= 120
    assert listing.count(f"for block in range({layers}):") == 2
    assert "u16" not in listing


def test_a_pipeline_is_one_loop_that_counts_the_ticks_of_each_stage():
    listing = list_text(
        "model transformer { layers = 4; width = 8; heads = 2; context = 4 }\n"
        "data text { batch = 5 }; mesh { stage = 3; chip = 2 }\n"
        "parallelism { pipeline(microbatches = 5) over stage; tensor over chip }"
    )
    assert listing.count("for tick in") == 1
    assert re.search("if has_last_layers: +# 5 ticks on stage 2", listing)
    assert "if has_block:" in listing


def test_gossip_has_one_permute_for_all_its_partners():
    listing = list_text(
        f"{MLP}mesh {{ peer = 5 }}; train {{ steps = 20 }}\n"
        "replicas over peer { centralization = gossip(topology = exponential) }"
    )
    assert list_code(listing)[2:-1] == [
        "turn = step % 3",
        "k = (1, 2, 4)[turn]",
        "perm = [(i, (i + k) % 5) for i in range(5)]",
        "received = ppermute(params, 'peer', perm)",
        "params = mix(params, received)",
    ]


def test_collectives_that_wait_for_each_other_stay_apart():
    listing = list_text(
        f"{MLP}mesh {{ host = 2 }}; train {{ steps = 2 }}\n"
        "replicas over host { compression = powersgd(rank = 1, start = 0) }"
    )
    assert sum("psum(codes" in line for line in list_code(listing)) >= 2


@pytest.mark.usefixtures("plugins")
@pytest.mark.fast_cases("plugin")
@pytest.mark.parametrize(
    ("rule", "lines"),
    [
        pytest.param(
            "variates",
            [
                "grads = variates.correct(grads)",
                UPDATE,
                "if step % 2 == 1:",
                "    params = pmean(params, 'site')",
                "    params = variates.receive(params, params)",
            ],
            id="plugin",
        ),
        pytest.param(
            "local(every = 2, correction = scaffold)",
            [UPDATE, "params = scaffold.correct(params)", "if step % 2 == 1:"],
            id="scaffold",
        ),
        pytest.param(
            "synchronous for 4 steps, then local(every = 2, correction = proximal)",
            ["if step >= 4:", "    grads = proximal.correct(grads)", UPDATE],
            id="later",
        ),
    ],
)
def test_a_correction_of_drift_is_listed_at_every_step(rule, lines):
    listing = list_text(
        f"{MLP}mesh {{ site = 2 }}; train {{ optimizer = sgd(lr = 0.1); steps = 8 }}\n"
        f"replicas over site {{ consistency = {rule} }}"
    )
    assert list_code(listing)[1 : 1 + len(lines)] == lines


def test_names_from_python_stay_text():
    name = 'w"\n\x1b[2J'
    scheme = diamond.loads("mesh { chip = 2 }; parallelism { zero over chip }")
    task = task_of(scheme)
    task = task._replace(
        init=lambda key, init=task.init: {name: init(key)},
        loss=lambda params, batch, loss=task.loss: loss(params[name], batch),
    )
    shapes = jax.eval_shape(lambda: tiny_batch(0))
    listing = format_listing(plan_scheme(scheme, task, shapes), task, shapes)
    constants = (x for x in ast.walk(ast.parse(listing)) if isinstance(x, ast.Constant))
    assert any(str(x.value).startswith(name) for x in constants)
    assert "\x1b" not in listing


def assert_lists_the_certified(program):
    program.certify()  # This holds the same messages of the plan against XLA's.
    assert_lists_the_plan(program.emit("jax"), program.plan)


@pytest.mark.slow
@pytest.mark.sweep(count=300, fixed=range(3))
def test_drawn_exchanges_are_listed_as_certified(seed):
    [scheme] = products.drawn(1, "fp32", seed)
    batch = tiny_batch(0, examples_of(scheme))
    shapes = jax.eval_shape(lambda: batch)
    assert_lists_the_certified(build_program(scheme, task_of(scheme), shapes))


@pytest.mark.slow
@pytest.mark.sweep(count=5)
@pytest.mark.parametrize("feature", FEATURES)
def test_drawn_features_are_listed_as_certified(feature, seed, tmp_path):
    with jax.enable_x64(True):
        assert_lists_the_certified(build(draw_with(feature, seed), tmp_path)[0])


@pytest.mark.slow
@pytest.mark.usefixtures("plugins")
@pytest.mark.sweep(count=20)
def test_drawn_plugins_are_listed_as_certified(deal, tmp_path):
    for kind, feature in deal(TERM_DRAWS):
        with jax.enable_x64(True):
            scheme = draw_term_with(kind, feature)
            assert_lists_the_certified(build(scheme, tmp_path)[0])


@pytest.mark.slow
@pytest.mark.sweep(count=30)
def test_drawn_odd_meshes_are_listed_as_certified(seed):
    scheme = draw_odd(seed)
    with jax.enable_x64(True):
        assert_lists_the_certified(compile_odd(scheme, choose_tokens(scheme)))
