"""Functions of a Python file as words of a scheme, by `--plugin`."""

import codecs
import importlib
import json
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import diamond
from diamond.runtime.base.system.plugin_errors import list_plugin_files
from diamond.runtime.cli import launch_options
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.federation.messages.protocol import check_plugins, digest_plugins
from diamond.runtime.tools.comparison.identity import hash_plugins

EXAMPLES = Path(__file__).parent.parent.parent / "examples"
WORDS = """\
import jax.numpy as jnp
import numpy as np
from flax import nnx

import diamond


@diamond.model
class Line(nnx.Module):
    def __init__(self, width: int = 4, *, rngs):
        self.hidden = nnx.Linear(2, width, rngs=rngs)
        self.out = nnx.Linear(width, 1, rngs=rngs)

    def __call__(self, x):
        return self.out(self.hidden(x))[:, 0]


@diamond.loss
def power(model, batch, exponent: int = 2):
    return jnp.mean(jnp.abs(model(batch["x"]) - batch["y"]) ** exponent)


@diamond.data
def noise(batch: int = 8):
    x = np.random.default_rng(0).normal(size=(64, 2))
    return diamond.dataset({"x": x, "y": x[:, 0]}, batch=batch, held_out=0.25)
"""
SCHEME = """\
model line { width = 3 }
data noise { }
train { loss = power(exponent = 4); steps = 4 }
mesh { host = 2 }
replicas over host { }
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, own_words):
    monkeypatch.syspath_prepend(tmp_path)  # and drops what `--plugin` adds
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "words.py").write_text(WORDS)
    (tmp_path / "own.diamond").write_text(SCHEME)
    return tmp_path


def test_a_scheme_trains_with_the_words_of_a_file(call, folder):
    options = ("--plugin", "words.py", "--format", "json", "--out", "run")
    code, out, err = call("run", "own.diamond", *options)
    assert code == 0, err
    first = json.loads(out)
    assert first["steps"] == 4 and first["metrics"]["loss"] > 0
    more = (*options, "--set", "train.steps=6")
    assert json.loads(call("run", "own.diamond", *more)[1])["steps"] == 6
    code, _, err = call("run", "own.diamond", *more, "--set", "model.width=5")
    assert code == 2 and "model: saved Line(" in err
    np.save("x.npy", np.ones((9, 2)))
    options = ("--to", "y.csv", "--plugin", "words.py")
    assert "wrote predictions of 9" in call("predict", "run", "x.npy", *options)[1]
    assert (folder / "y.csv").read_text().count("\n") == 10


def test_words_are_unknown_without_the_file(call):
    code, _, err = call("check", "own.diamond")
    assert code == 1
    assert err.count("use `--plugin FILE.py` or the Python API") == 3


def test_arguments_are_checked_and_suggested(call):
    options = ("--plugin", "words.py", "--set", "model.widht=2")
    code, _, err = call("check", "own.diamond", *options)
    assert code == 1 and "did you mean `width`?" in err
    code, _, err = call("check", "own.diamond", *options[:2], "--set", "model.width=a")
    assert code == 1 and "`width` of `line`" in err


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("import diamond\n1 / 0\n", "words.py:2: ZeroDivisionError"),
        (
            "import diamond\n@diamond.model\ndef mlp(rngs): ...\n",
            "`mlp` is the name of a built-in model",
        ),
        (
            "import diamond\n@diamond.loss\ndef one(model, batch, f): ...\n",
            "`f` of `one`",
        ),
        ("import sys\nsys.exit(0)\n", "words.py:2: SystemExit: 0: put"),
        ("x = 1\ndef\n", "words.py:2: SyntaxError"),
        ("x = 1\ncompile('def', 'other.py', 'exec')\n", "words.py:2: SyntaxError"),
    ],
)
def test_a_file_that_fails_is_told_with_its_line(call, folder, text, words):
    (folder / "words.py").write_text(text)
    code, _, err = call("check", "own.diamond", "--plugin", "words.py")
    assert (code, err.count("\n")) == (2, 1)
    assert words in err


def test_a_plugin_and_its_siblings_hide_no_module_from_others(
    call, folder, monkeypatch
):
    for name in ("colorsys", "stringprep", "library"):
        monkeypatch.setitem(sys.modules, name, None)  # The test's end restores it.
        del sys.modules[name]
    (own := folder / "own").mkdir()
    (own / "codecs.py").write_text(f"import library, stringprep\n{WORDS}")
    (own / "stringprep.py").write_text("IS_SIBLING = True\n")
    (own / "colorsys.py").write_text("1 / 0\n")
    (folder / "library.py").write_text("from colorsys import rgb_to_hsv\n")
    code, _, err = call("check", "own.diamond", "--plugin", "own/codecs.py")
    assert code == 0, err
    assert sys.modules["codecs"] is codecs
    assert sys.modules["stringprep"].IS_SIBLING
    assert "stringprep.py hides Python's module" in err
    files = {Path(x).name for x in list_plugin_files(["own/codecs.py"])}
    assert files == {"codecs.py", "stringprep.py"}


def test_a_plugin_can_import_the_library_whose_name_it_has(call, folder, monkeypatch):
    for name in ("library", "_diamond_plugin_library", "other"):
        monkeypatch.setitem(sys.modules, name, None)  # The test's end restores it.
        del sys.modules[name]
    (own := folder / "own").mkdir()
    for name in ("library.py", "other.py"):
        (folder / name).write_text("IS_LIBRARY = True\n")
    (own / "other.py").touch()
    (own / "library.py").write_text(f"import library, other\n{WORDS}")
    code, _, err = call("check", "own.diamond", "--plugin", "own/library.py")
    assert code == 0, err
    assert sys.modules["library"].IS_LIBRARY
    assert "other.py hides the installed module" in " ".join(err.split())


def test_a_file_in_the_working_directory_hides_no_library_from_a_worker(
    folder, monkeypatch
):
    (folder / "click.py").write_text("1 / 0\n")
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", None)  # as in `diamondc`
    arguments = runpy.run_path(launch_options.__file__)["DIAMONDC_ARGS"]
    done = subprocess.run([sys.executable, *arguments, "--help"], capture_output=True)
    assert done.returncode == 0, done.stderr


def test_a_block_that_fills_the_memory_is_named(call, folder):
    (folder / "words.py").write_text(
        "import diamond\n@diamond.codec\ndef same():\n"
        "    return lambda blocks, key: blocks, lambda payload: payload\n"
    )
    # No machine can address so many values.
    codec = f"same(block = {10**15})"
    (folder / "own.diamond").write_text(
        "model mlp { }; data digits { }; mesh { host = 2 }\n"
        f"replicas over host {{ compression = {codec} }}"
    )
    code, _, err = call("explain", "own.diamond", "--plugin", "words.py")
    assert code == 1 and "lower `block`" in err and "batch" not in err


SCALED_SIGNS = """
@diamond.codec
def scaled():
    def encode(blocks, key):
        return jnp.sign(blocks) * jnp.abs(blocks).mean(axis=1, keepdims=True)

    return encode, lambda payload: payload
"""


@pytest.mark.parametrize(
    "command",
    [
        "run own.diamond",
        "launch own.diamond --engine actors --hosts 2",
        "serve own.diamond --listen 127.0.0.1:0",
        "compare own.diamond --to loss=0",
    ],
)
def test_no_run_begins_with_a_codec_that_padding_distorts(call, folder, command):
    (folder / "words.py").write_text(WORDS + SCALED_SIGNS)
    clauses = "over host { consistency = local(every = 2); compression = scaled }"
    (folder / "own.diamond").write_text(SCHEME.replace("over host { }", clauses))
    code, _, err = call(*command.split(), "--plugin", "words.py")
    assert code == InvalidSchemeError.exit_code and "zeros that pad" in err, err


def test_a_file_that_is_not_there_is_refused(call):
    code, _, err = call("check", "own.diamond", "--plugin", "word.py")
    assert code == 2 and "--plugin word.py does not exist" in err


@pytest.fixture
def package(folder, monkeypatch):
    """The package `lab` on Python's path, beside a library that is no plugin."""
    (package := folder / "packages/lab").mkdir(parents=True)
    (package / "__init__.py").write_text("import beside\nfrom lab import words\n")
    (package / "words.py").write_text(WORDS)
    (package.parent / "beside.py").touch()
    monkeypatch.syspath_prepend(package.parent)
    yield package
    for name in ("lab", "lab.words", "beside"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("name", ["lab", "lab.words"])
def test_an_installed_module_is_known_by_the_files_of_its_package(call, package, name):
    assert call("check", "own.diamond", "--plugin", name)[0] == 0
    for_journals = hash_plugins([name])
    for_sites = digest_plugins([name])
    (package.parent / "beside.py").write_text("x = 1")
    assert (hash_plugins([name]), digest_plugins([name])) == (for_journals, for_sites)
    (package / "imported_later.py").write_text("x = 1")
    assert hash_plugins([name]).statements != for_journals.statements
    with pytest.raises(SetupError, match="differs from the coordinator's package"):
        check_plugins(for_sites, digest_plugins([name]))


def test_a_plugin_under_another_name_is_told_from_a_missing_one():
    theirs = {"codec.py": "1"}
    with pytest.raises(SetupError, match="get the file from its author"):
        check_plugins(theirs, {})
    with pytest.raises(SetupError, match=r"rename `mine\.py` to `codec\.py`"):
        check_plugins(theirs, {"mine.py": "1"})
    # All modules of a package have one digest.
    with pytest.raises(SetupError, match=r"`lab\.codecs`, and not `lab\.rules`"):
        check_plugins({"lab.codecs": "1"}, {"lab.rules": "1"})
    for name in ("a.py", "mine.py"):
        with pytest.raises(SetupError, match=rf"`codec\.py`, and not `{name}`"):
            check_plugins(theirs, {name: "2"})


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("lab", "\nimport absent", "lab/words.py:2): ModuleNotFoundError"),
        ("lab", "def", "lab/words.py:1): SyntaxError"),
        ("lab.absent", "", "not a Python file or an installed module"),
        ("lab-words", "", "or a name that `import` takes"),
        ("packages", "", "has no `__init__.py`"),
    ],
)
def test_a_module_that_cannot_be_imported_is_refused(call, package, name, text, words):
    (package / "words.py").write_text(text)
    code, _, err = call("check", "own.diamond", "--plugin", name)
    assert code == 2 and words in err


RESNET = """\
model residualnet { colours = 1 }
data digits { batch = 256 }
train {
  optimizer = adam(lr = 3e-3)
  loss      = cross_entropy(weights = [1, 1, 1, 1, 1, 2, 2, 2, 2, 2])
  steps     = 10
  metrics   = [f1]
}
mesh { site = 2; chip = 4 }
replicas over site { consistency = local(every = 5) }
replicas over chip { }
"""


@pytest.mark.slow
def test_the_module_of_an_example_trains_from_a_file_as_from_python(
    call, folder, monkeypatch
):
    """The run from Python stops in between and resumes."""
    monkeypatch.syspath_prepend(EXAMPLES)
    own_resnet = importlib.import_module("own_resnet")
    (folder / "words.py").write_text(
        "import diamond, own_resnet\n\ndiamond.model(own_resnet.ResidualNet)\n"
    )
    (folder / "resnet.diamond").write_text(RESNET)
    options = ("--plugin", "words.py", "--format", "json", "--out", "from_file")
    code, out, err = call("run", "resnet.diamond", *options)
    assert code == 0, err
    _, rest = RESNET.split("\n", 1)
    (folder / "rest.diamond").write_text(rest)
    for steps in (5, 10):
        metrics = diamond.run(
            diamond.load("rest.diamond", f"train.steps={steps}"),
            "from_python",
            model=lambda rngs: own_resnet.ResidualNet(colours=1, rngs=rngs),
        ).metrics
    assert sorted(metrics) == ["accuracy", "f1", "loss", "replica_distance"]
    assert json.loads(out)["metrics"] == metrics


def test_a_launched_script_takes_no_plugin(call, monkeypatch):
    monkeypatch.setattr("diamond.runtime.base.supervisor.supervise", lambda *_: None)
    code, _, err = call("launch", "train.py", "--hosts", "2", "--plugin", "words.py")
    assert code == 2 and "--plugin is only for schemes: import" in err


def plant(folder, anchor, statement):
    """Puts a statement before the line with `anchor`, and returns how it is shown."""
    lines = WORDS.splitlines()
    number = next(i for i, line in enumerate(lines) if anchor in line)
    indent = lines[number].removesuffix(lines[number].lstrip())
    lines.insert(number, indent + statement)
    (folder / "words.py").write_text("\n".join(lines))
    return f"error: --plugin words.py:{number + 1}: "


@pytest.mark.parametrize(
    ("anchor", "statement", "reason"),
    [
        ("self.hidden =", "assert width % 2 == 0, 'odd'", "AssertionError: odd"),
        ("self.hidden =", "raise ValueError('odd')", "odd"),
        ("return self.out", "x.reshape(5, 7)", "cannot reshape"),
        ("return jnp.mean", "batch['z']", "KeyError: 'z'"),
        ("x = np.random", "import json; json.loads('')", "Expecting value"),
        ("x = np.random", "diamond.datset", "no attribute `datset`"),
        ("x = np.random", "raise SystemExit(0)", "SystemExit: 0"),
        # click takes this type for Ctrl-D.
        ("x = np.random", "raise EOFError('empty')", "EOFError: empty"),
        ("x = np.random", "diamond.dataset({}, batch=8)", ""),
    ],
)
def test_an_exception_of_a_plugin_is_shown_with_its_line(
    call, folder, anchor, statement, reason
):
    place = plant(folder, anchor, statement)
    code, _, err = call("explain", "own.diamond", "--plugin", "words.py")
    assert code == 1 and place in err and reason in err
    assert f"| {statement}" in err and "bug" not in err and "JAX has" not in err


def test_a_module_beside_a_plugin_is_part_of_it(call, folder, monkeypatch):
    monkeypatch.delitem(sys.modules, "beside", raising=False)
    (folder / "beside.py").write_text("def divide():\n    return 1 / 0\n")
    plant(folder, "x = np.random", "import beside; beside.divide()")
    code, _, err = call("explain", "own.diamond", "--plugin", "words.py")
    assert code == 1 and "--plugin beside.py:2: ZeroDivisionError" in err


def test_a_bug_stays_one_if_a_plugin_made_the_call(call, folder, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    statement = "import diamond.runtime.failures as f; f.format_reason(OSError(1, 2))"
    plant(folder, "x = np.random", statement)
    code, _, err = call("explain", "own.diamond", "--plugin", "words.py")
    assert code == 70 and "diamondc has a bug: AttributeError" in err


LATE = """
class Examples:
    def __len__(self):
        return 64

    def __getitem__(self, number):
        return {"x": np.ones(2), "y": 1.0 / (number - 40)}


@diamond.data
def late():
    return diamond.dataset(Examples(), batch=8)


@diamond.loss
def watched(model, batch):
    import jax

    jax.debug.callback(lambda x: {}["gone"], batch["y"])
    return jnp.mean(model(batch["x"]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "culprit", "reason"),
    [
        ("noise", "late", "number - 40", "ZeroDivisionError"),
        ("power(exponent = 4)", "watched", "gone", "KeyError: 'gone'"),
    ],
)
def test_an_exception_during_training_is_shown_with_its_line(
    call, folder, old, new, culprit, reason
):
    text = WORDS + LATE
    (folder / "words.py").write_text(text)
    one_device = SCHEME.partition("mesh")[0].replace("steps = 4", "steps = 9")
    (folder / "own.diamond").write_text(one_device.replace(old, new))
    code, _, err = call("run", "own.diamond", "--plugin", "words.py")
    line = text[: text.index(culprit)].count("\n") + 1
    assert code == 1 and f"--plugin words.py:{line}: " in err and reason in err


MIDWAY = """
@diamond.data
def midway():
    x = np.ones((8, 2), np.float32)

    def batch_at(step):
        if step == 6:
            raise {error}
        return {{"x": x, "y": x[:, 0]}}

    return diamond.dataset(batch_at, held_out=batch_at(0))


class Rows:
    def __len__(self):
        return 64

    def __getitem__(self, number):
        raise {error}


@diamond.data
def rows():
    return diamond.dataset(Rows(), batch=8)
"""


def write_failing_data(folder, data, error):
    (folder / "words.py").write_text(WORDS + MIDWAY.format(error=error))
    text = SCHEME.replace("noise", data).replace("steps = 4", "steps = 9")
    (folder / "own.diamond").write_text(text)


def test_a_file_that_a_plugin_cannot_read_is_no_fault_of_the_scheme(call, folder):
    write_failing_data(folder, "rows", "OSError(5, 'Input/output error')")
    code, _, err = call("run", "own.diamond", "--plugin", "words.py")
    assert code == 2 and "Input/output error" in err and "--plugin words.py:" in err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code"), [("FileNotFoundError", 2), ("TimeoutError", 3)]
)
def test_an_outage_in_a_plugin_ends_a_sweep_and_fails_no_trial(
    call, folder, error, code
):
    write_failing_data(folder, "midway", error)
    options = "--plugin", "words.py", "--set", "vary.model.width=[2, 3]"
    actual, _, err = call("sweep", "own.diamond", *options)
    assert actual == code and "--plugin words.py:" in err
    [journal] = folder.glob("runs/sweeps/*/journal.jsonl")
    assert "paused" in journal.read_text() and "failed" not in journal.read_text()


@pytest.mark.slow
def test_actors_are_not_restarted_for_an_exception_of_a_plugin(folder):
    write_failing_data(folder, "midway", "KeyError('gone')")
    arguments = "launch own.diamond --plugin words.py --engine actors --hosts 2"
    command = [sys.executable, "-m", "diamond.runtime.cli", *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 1, done.stderr
    assert "--plugin words.py:" in done.stderr and "lost" not in done.stderr
