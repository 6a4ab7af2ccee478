"""Each form of an earlier release works, and warns at the caller with the new form."""

import contextlib
import copy
import dataclasses
import importlib
import pickle
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from flax import nnx, serialization

import diamond
from diamond.dsl.cite import read_references
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text, verify_scheme
from diamond.runtime.deprecated import split_citation
from tests.helpers.modules import Ladder, squares

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning:tests")

ROOT = Path(__file__).parents[2]
FAILURES = "diamond.runtime.failures"
# Written out, so that a row that is dropped from a table of the product fails here.
NAMES = {
    "diamond.compiler.certify.Certificate": "diamond.Certificate",
    "diamond.compiler.certify.CertificateError": "diamond.CertificateError",
    "diamond.compiler.exchange.transformation.local": "diamond.exchange.local",
    "diamond.compiler.program.Program": "diamond.Program",
    "diamond.compiler.state.State": "diamond.State",
    "diamond.dsl.diagnostics.Diagnostic": "diamond.Diagnostic",
    "diamond.dsl.diagnostics.SchemeError": "diamond.SchemeError",
    "diamond.dsl.distillation.student_of": "diamond.student_of",
    "diamond.dsl.include.preset": "diamond.preset",
    "diamond.exchange.LookingBack": "diamond.exchange.TransformationWithView",
    "diamond.runtime.allocator.keep_memory": "diamond.runtime.devices.keep_memory",
    "diamond.runtime.loop.Result": "diamond.TrainingResult",
    f"{FAILURES}.EndedWith": f"{FAILURES}.ChildExitError",
    f"{FAILURES}.EnvironmentProblem": f"{FAILURES}.SetupError",
    f"{FAILURES}.Interrupted": f"{FAILURES}.RunInterruptedError",
    f"{FAILURES}.PeersLost": f"{FAILURES}.PeerLostError",
    f"{FAILURES}.RunFailed": f"{FAILURES}.RunError",
    f"{FAILURES}.SchemeProblem": f"{FAILURES}.InvalidSchemeError",
    f"{FAILURES}.Uncertified": f"{FAILURES}.UncertifiedError",
}
TWO = "mesh { a = 2 }\nreplicas over a { %s }"
DELAYS = TWO % "consistency = asynchronous(delays = delays(%s))"


@contextlib.contextmanager
def warns_here(new):
    """Python shows a `DeprecationWarning` only if it is attributed to the script."""
    with pytest.warns(DeprecationWarning, match=f"use .*{re.escape(new)}") as caught:
        yield
    assert {each.filename for each in caught} == {__file__}


@pytest.mark.parametrize("old", NAMES)
def test_a_moved_name(old):
    module, _, name = old.rpartition(".")
    with warns_here(NAMES[old]):
        found = getattr(importlib.import_module(module), name)
    assert found is pkgutil.resolve_name(NAMES[old])
    assert f"`{name}`" in (ROOT / "docs/reference/public.md").read_text()


def test_names_that_never_were():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(".allocators", "diamond.runtime")
    assert not hasattr(importlib.import_module("diamond.runtime.loop"), "Results")
    assert not hasattr(diamond.runtime, "loops")


def test_a_fresh_script_writes_a_scheme_without_jax():
    script = (
        "Log = Order = 1\n"
        "from diamond import *\n"
        "assert Log == Order == 1\n"
        "import builtins, diamond, sys\n"
        "Scheme('a', Mlp(), replicas=(Replicas('a', AUTO),)), SchemeError, Diagnostic\n"
        "assert compile is builtins.compile\n"
        "assert diamond.runtime.allocator.__all__ == ['keep_memory']\n"
        "assert 'jax' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, cwd=ROOT)


@pytest.mark.parametrize(
    ("written", "override"),
    [
        ("law = constant", None),
        ("", "delays=delays(law = constant)"),
        ("", "delays.law=constant"),
        ("distribution = geometric", "delays.law=constant"),
        ("law = geometric", "delays.distribution=constant"),
    ],
)
def test_a_renamed_argument_in_the_language(written, override):
    overrides = [f"replicas.a.consistency.{override}"] if override else []
    scheme, warnings = load_text(DELAYS % written, overrides=overrides)
    assert scheme == load_text(DELAYS % "distribution = constant")[0]
    assert [(d.code, d.help) for d in warnings] == [("D180", "write `distribution`")]


def test_both_names_of_an_argument_are_refused():
    with pytest.raises(diamond.SchemeError, match="D026"):
        load_text(DELAYS % "law = constant, distribution = geometric")
    with pytest.raises(TypeError, match="`distribution` without `law`"):
        diamond.Delays(law="constant", distribution="geometric")


def test_a_renamed_argument_in_python():
    with warns_here("`distribution`"):
        delays = diamond.Delays(law="geometric")
        assert delays.law == "geometric"
    assert delays == diamond.Delays("geometric")
    with pytest.warns(DeprecationWarning):
        assert dataclasses.replace(delays, law="constant") == diamond.Delays("constant")


def test_arguments_at_their_old_positions():
    first = dataclasses.astuple(diamond.Train())[2:8]
    first = (diamond.Train().optimizer, diamond.Train().loss, *first)
    with warns_here("`held_out=`"):
        assert diamond.Text(4, "a.txt", 0.2) == diamond.Text(4, "a.txt", held_out=0.2)
    with warns_here("`evaluate=`"):
        assert diamond.Train(*first, 3, 4) == diamond.Train(evaluate=3, checkpoint=4)
        assert diamond.Train(*first, None, 4) == diamond.Train(checkpoint=4)
        assert diamond.Train(*first, 3, checkpoint=4).evaluate == 3
    assert diamond.Text(4, "a.txt", "t.json").tokenizer == "t.json"
    assert diamond.Text(4, "a.txt", None, None, 0.2).held_out == 0.2
    assert diamond.Train(*first, "own", diamond.Ema()).statistics == "own"


@pytest.mark.parametrize(
    "text",
    [
        "train { optimizer = sgd(lr = 0.1, momentum = 1.0) }",
        "train { optimizer = adamw(lr = 0.1, weight_decay = -0.01) }",
        "train { optimizer = sgd(lr = cosine(peak = 0.1, end = -0.01)) }",
        "model transformer { expansion = 2000 }",
        "train { optimizer = sgd(lr = 0.1) }\n"
        + TWO % "compression = dgc(momentum = 1)",
        TWO % "consistency = local(every = 2, outer = slowmo(momentum = 1))",
        TWO % "consistency = synchronous for 2 steps, then "
        "local(every = 2, outer = bmuf(momentum = 1))",
    ],
)
def test_a_value_outside_its_range(text):
    scheme, warnings = load_text(text)
    [warning] = [each for each in warnings if each.code == "D181"]
    assert float(text[warning.span.start : warning.span.stop]) in (1, -0.01, 2000)
    assert warning.message in [each.message for each in verify_scheme(scheme)]


def test_a_value_that_never_trained_is_refused():
    with pytest.raises(ValueError, match="less than 1"):
        diamond.Nesterov(momentum=1.5)
    with pytest.raises(diamond.SchemeError, match="D028"):
        load_text("train { optimizer = adam(lr = 0.1, b1 = 1) }")


def test_the_classes_of_data(tmp_path):
    (tmp_path / "a.txt").write_text("text " * 400)
    text = diamond.Scheme("a", diamond.Transformer(context=8), diamond.Text(2, "a.txt"))
    digits = diamond.Scheme("a", data=diamond.Digits())
    datasets = [diamond.open_data(each, tmp_path) for each in (text, digits)]
    with warns_here("`num_classes`"):
        assert [each.classes for each in datasets] == [256, 10]
    with warns_here("`fingerprint.digests`"):
        assert [len(each.fingerprint()) for each in datasets] == [64, 64]


@pytest.fixture(scope="module")
def in_stages():
    pipeline = diamond.Pipeline("interleaved", microbatches=2, chunks=2)
    program = diamond.compile(
        diamond.Scheme(
            "weights",
            mesh=(diamond.Axis("stage", 2),),
            parallelism=(diamond.Parallel(pipeline, "stage"),),
        ),
        model=lambda rngs: Ladder(rngs, blocks=4),
        loss=squares,
        optimizer=optax.sgd(0.1),
        batch={name: np.ones((4, 8), np.float32) for name in "xy"},
    )
    return program, program.init(jax.random.key(0))


def test_old_keys_of_parameters(in_stages):
    program, state = in_stages
    blocks = jax.device_get(program.params(state))["blocks"]
    assert list(blocks) == [0, 1, 2, 3]
    with warns_here("the integer 1"):
        assert blocks["1"] is blocks.get("1") is blocks[1]
    # The first release returned the stack as the state has it, ordered by stage.
    for part, stack in state.params["blocks"].items():
        assert part in blocks
        with warns_here(f"`[i]['{part}']`"):
            jax.tree.map(np.testing.assert_array_equal, blocks[part], stack)
    for key in (4, "4", "01", "nothing"):
        assert key not in blocks
        assert blocks.get(key) is None
        with pytest.raises(KeyError):
            blocks[key]


def test_parameters_are_a_tree_with_each_leaf_once(in_stages):
    program, state = in_stages
    params = program.params(state)
    plain = nnx.to_pure_dict(nnx.state(program.model(state), nnx.Param))
    restored = serialization.from_bytes(params, serialization.to_bytes(params))
    for tree in (params, pickle.loads(pickle.dumps(params)), restored):
        assert jax.tree.structure(tree) == jax.tree.structure(params)
        found, expected = map(jax.tree.leaves_with_path, (tree, plain))
        np.testing.assert_equal(*(dict(jax.device_get(x)) for x in (found, expected)))


def test_a_result_is_plain_data_and_keeps_its_program(copy_release):
    copy_release("bfcea373")
    result = diamond.run(diamond.load("tiny.diamond"), "run")
    assert dataclasses.asdict(result)["metrics"] == result.metrics
    unpickled = pickle.loads(pickle.dumps(result))
    assert unpickled == result
    with pytest.raises(ValueError, match=r"pickled: use `diamond\.restore`"):
        unpickled.load_model()
    assert isinstance(result.program, diamond.Program)
    for same in (copy.copy(result), dataclasses.replace(result, loss=None)):
        assert same.program is result.program
    assert result.load_model()(np.ones((1, 3), np.float32)).shape == (1, 3)


def test_results_in_their_old_layouts():
    first = (4, 0.5, {}, None, Path("run"))
    student = diamond.TrainingResult(*first)
    expected = diamond.TrainingResult(*first, student=student)
    with warns_here("`student=`"):
        assert diamond.TrainingResult(*first, student) == expected
    for state in ([*first, student], [*first, None, {}, student, (), None]):
        unpickled = object.__new__(diamond.TrainingResult)
        unpickled.__setstate__(state)
        assert unpickled == expected


def test_old_keys_of_json_have_their_values(copy_release, call_json):
    copy_release("bfcea373")
    plan = call_json("explain", "tiny.diamond", "--format", "json")["plan"]
    assert [axis["loose"] for axis in plan["axes"]] == [True, True]
    # More than the forward products: a shard's 2 examples by 3 x 4 + 4 x 3 weights.
    assert plan["flops"] > 2 * 2 * 24
    assert plan["memory"][0]["what"] == "parameters"
    papers = call_json("cite", "tiny.diamond", "--format", "json")
    assert papers[0] | {"bibtex": None} == {
        "key": "stich2018local",
        "bibtex": None,
        "authors": ["Sebastian U. Stich"],
        "title": "Local SGD Converges Fast and Communicates Little",
        "year": 2019,
        "venue": "International Conference on Learning Representations",
        "eprint": "1805.09767",
        "kind": "inproceedings",
    }


def test_every_citation_splits_into_plain_text():
    for key, entry in read_references().items():
        fields = split_citation(entry)
        assert not re.search(r"[\\{}]", fields["title"] + "".join(fields["authors"])), (
            key
        )


def test_the_inputs_of_a_table_are_a_tuple_by_default():
    assert (*diamond.Table("a.csv").inputs, "age") == ("age",)
    assert diamond.Table("a.csv").inputs == ()
    for settings, is_shown in (({}, False), ({"inputs": ()}, True)):
        table = diamond.Table("a.csv", target="y", **settings)
        text = emit_scheme(diamond.Scheme("a", diamond.Linear(), data=table))
        assert ("inputs" in text) == is_shown
