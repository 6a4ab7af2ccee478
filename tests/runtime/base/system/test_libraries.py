"""Libraries that do not fit each other end in a `pip` command, not in a bug report.

A broken library is a package of the same name that comes first on the import path.
"""

import os
import shlex
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import click
import pytest
from packaging.requirements import Requirement

import diamond
from diamond.runtime.base.system import libraries
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded

ROOT = Path(__file__).parents[4]
DIAMONDC = ("-m", "diamond.runtime.cli")
SCHEME = """\
model mlp { width = 8 }
data digits { batch = 8 }
train { steps = 2 }
mesh { site = 2 }
replicas over site { }
"""
MISSING_NAME = "from os import _registry"
OLD_JAXLIB = "raise RuntimeError('jaxlib is version 0.1, but jax requires 0.2')"
PINS = [f"{name}=={version}" for name, version in libraries.LOCKED_VERSIONS.items()]


@pytest.fixture
def run_with_broken(tmp_path):
    """Runs Python with a library whose import executes `source`."""

    def run(library, source, *arguments):
        package = tmp_path / "broken" / library
        package.mkdir(parents=True)
        (package / "__init__.py").write_text(source)
        (tmp_path / "s.diamond").write_text(SCHEME)
        (tmp_path / "mine.py").write_text(f"import {library}\n")
        return subprocess.run(
            [sys.executable, *arguments],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(package.parent)},
        )

    return run


@pytest.fixture
def install(monkeypatch):
    """Pretends that the locked versions are installed, with some changes."""

    def pretend(**changes):
        versions = {**libraries.LOCKED_VERSIONS, "pip": "25", **changes}
        monkeypatch.setattr(libraries, "find_version", versions.get)

    return pretend


def fail_in(module, source, function=False):
    """Returns the error of `source`, at the top level of a module or in a function."""
    source = f"def f():\n    {source}" if function else source
    namespace = {"__name__": module}
    with pytest.raises(Exception) as caught:
        exec(source, namespace)
        namespace["f"]()
    return caught.value


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("library", "source", "command"),
    [
        ("jax", OLD_JAXLIB, "run s.diamond"),
        ("jax", OLD_JAXLIB, "check s.diamond --plugin mine.py"),
        ("jax", OLD_JAXLIB, "launch s.diamond --hosts 2"),
        slow("jax", OLD_JAXLIB, "launch s.diamond --hosts 2 --engine actors"),
        ("flax", MISSING_NAME, "explain s.diamond"),
        slow("flax", MISSING_NAME, "launch s.diamond --hosts 2"),
        slow("flax", MISSING_NAME, "launch mine.py --hosts 2"),
        slow("optax", "import jax; jax.gone", "compile s.diamond"),
        slow("orbax", MISSING_NAME, "run s.diamond"),
    ],
)
def test_a_command_ends_with_the_versions_and_a_remedy(
    run_with_broken, library, source, command
):
    done = run_with_broken(library, source, *DIAMONDC, *command.split())
    assert done.returncode == 2, done.stderr
    assert f"error: {library} cannot be imported: " in done.stderr
    assert f"flax {metadata.version('flax')}, optax" in done.stderr
    assert " ".join(PINS[1:]) in done.stderr
    assert "bug" not in done.stderr.replace(sys.executable, "")


@pytest.mark.parametrize(
    "statement", ["from diamond import run", "import diamond.exchange"]
)
def test_python_gets_the_same_message_as_an_import_error(run_with_broken, statement):
    program = f"try:\n  {statement}\nexcept ImportError as error:\n  print(error)"
    done = run_with_broken("jax", OLD_JAXLIB, "-c", program)
    assert "cannot be imported: RuntimeError: jaxlib is version 0.1" in done.stdout
    assert " ".join(PINS[1:]) in done.stdout


@pytest.mark.parametrize(
    ("module", "source", "function", "is_blamed"),
    [
        ("flax.nnx", "1 / 0", False, True),
        ("flax.nnx", "1 / 0", True, False),
        ("flax.nnx", "raise MemoryError", False, False),
        ("flax.nnx", "raise ImportError(name='jax.core')", True, True),
        ("jax.cluster", "import no_such_module", True, False),
        ("diamond.api", "raise ImportError(name='jax.core')", False, True),
        ("mine", "raise ImportError(name='flax')", False, False),
        ("mine", "raise ModuleNotFoundError(name='flax.typo')", False, False),
        ("mine", "raise ModuleNotFoundError(name='flax')", False, True),
    ],
)
def test_only_failed_imports_of_the_libraries_are_blamed_on_them(
    module, source, function, is_blamed
):
    failure = libraries.as_import_failure(fail_in(module, source, function))
    assert (failure is not None) == is_blamed


PIP = [sys.executable, "-m", "pip", "install"]


@pytest.mark.parametrize(
    ("changes", "command"),
    [
        ({"flax": "0.12.0"}, [*PIP, *PINS]),
        ({}, [*PIP, *PINS, "--force-reinstall"]),
        (
            {"flax": None, "jax-cuda13-plugin": "0.9"},
            [*PIP, PINS[0].replace("jax", "jax[cuda13]"), *PINS[1:]],
        ),
        (
            {"flax": "0.12.0", "pip": None},
            ["uv", "pip", "install", "--python", sys.executable, *PINS],
        ),
    ],
)
def test_the_remedy_suits_the_environment(install, changes, command):
    install(**changes)
    failure = libraries.as_import_failure(fail_in("flax", MISSING_NAME))
    assert shlex.split(str(failure).splitlines()[-1]) == command


def test_a_narrow_terminal_does_not_break_the_command(install, capsys, monkeypatch):
    install(flax="0.12.0")
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)

    @click.command()
    def command():
        raise fail_in("flax", MISSING_NAME)

    assert run_guarded(command, []) == 2
    assert shlex.split(capsys.readouterr().err.splitlines()[-1]) == [*PIP, *PINS]


@pytest.mark.parametrize(
    ("changes", "code", "text"),
    [
        ({}, 70, "diamondc has a bug: KeyError"),
        ({"jax": "9.0"}, 2, "Diamond does not support jax 9.0: KeyError"),
    ],
)
def test_an_unexpected_error_is_a_bug_only_with_supported_versions(
    install, capsys, monkeypatch, tmp_path, changes, code, text
):
    install(**changes)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    @click.command()
    def command():
        raise KeyError("inline")

    assert run_guarded(command, []) == code
    assert text in capsys.readouterr().err
    [report] = tmp_path.iterdir()
    assert "Traceback" in report.read_text()


def read_lock():
    lines = (ROOT / "requirements.lock").read_text().splitlines()
    pins = [Requirement(text) for line in lines if (text := line.partition("#")[0])]
    return [(pin, str(pin.specifier).removeprefix("==")) for pin in pins]


def test_the_remedy_names_the_versions_of_the_lock():
    locked = {
        pin.name: version
        for pin, version in read_lock()
        if pin.marker is None or pin.marker.evaluate()
    }
    assert libraries.LOCKED_VERSIONS.items() <= locked.items()


def test_every_range_has_an_end_and_holds_the_lock():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    names = ("data", "lsp", "plot", "ray", "tensorboard")
    lines = project["dependencies"] + [line for name in names for line in extras[name]]
    ranges = {each.name: each.specifier for each in map(Requirement, lines)}
    assert [name for name, allowed in ranges.items() if "9999" in allowed] == []
    for pin, version in read_lock():
        assert pin.name not in ranges or version in ranges[pin.name], pin


@pytest.mark.parametrize("name", ["jax", "jaxlib", "flax", "optax", "orbax-checkpoint"])
def test_a_library_on_jax_s_internals_is_allowed_only_as_it_is_locked(name):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert f"{name}=={libraries.LOCKED_VERSIONS[name]}" in project["dependencies"]


def test_the_command_and_the_package_tell_one_version(capsys):
    assert run_guarded(diamondc, ["--version"]) == 0
    assert capsys.readouterr().out == f"diamondc {diamond.__version__}\n"
