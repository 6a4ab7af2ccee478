"""What XLA is told when it compiles for a GPU, and which of its choices are kept."""

from pathlib import Path
from types import SimpleNamespace

import jax
import pytest

from diamond.compiler.backend.compat import autotuning
from diamond.compiler.backend.compat.autotuning import FOLDER_OPTION
from diamond.compiler.kernels import compiling

LATENCY_HIDING = "xla_gpu_enable_latency_hiding_scheduler"


class Store(dict):
    put = dict.__setitem__


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(autotuning, "_store", Store())
    return autotuning._store


@pytest.fixture
def compile_on(monkeypatch):
    """Compiles by a stand-in for XLA, and returns the options and the known choices."""

    def compile_on(kind, choices=()):
        client = SimpleNamespace(runtime_type="pjrt_ifrt", platform_version="cuda 13")
        device = SimpleNamespace(platform="gpu", device_kind=kind, client=client)

        def compile(compiler_options):
            if FOLDER_OPTION not in compiler_options:
                return compiler_options, None
            folder = Path(compiler_options[FOLDER_OPTION])
            known = {x.name: x.read_text() for x in folder.glob("fusions/*")}
            (folder / "fusions").mkdir(exist_ok=True)
            for name in choices:
                (folder / "fusions" / name).write_text(name.upper())
            return compiler_options, known

        lowered = SimpleNamespace(compile=compile)
        monkeypatch.setattr(jax, "devices", lambda: [device])
        monkeypatch.setattr(compiling, "lower_traced", lambda *_: lowered)
        return compiling.compile_traced(SimpleNamespace(in_avals=()), None)

    return compile_on


def test_the_user_can_turn_latency_hiding_off(compile_on, monkeypatch):
    assert compile_on("H200")[0][LATENCY_HIDING]
    monkeypatch.setenv("XLA_FLAGS", f"--{LATENCY_HIDING}=false")
    assert LATENCY_HIDING not in compile_on("H200")[0]


def test_the_latest_choices_for_a_kind_of_gpu_are_kept(compile_on, store, monkeypatch):
    monkeypatch.setattr(autotuning, "MAX_CHOICES", 2)
    assert compile_on("H200", "a")[1] == {}
    assert compile_on("L4", "x")[1] == {}
    assert compile_on("H200", "b")[1] == {"a": "A"}
    assert compile_on("H200", "c")[1] == {"a": "A", "b": "B"}
    assert compile_on("H200")[1] == {"b": "B", "c": "C"}
    monkeypatch.setenv("XLA_FLAGS", "--xla_gpu_exclude_nondeterministic_ops=true")
    assert compile_on("H200")[1] == {}


def test_damaged_choices_are_made_anew(compile_on, store):
    compile_on("H200", ["product"])
    [(key, archive)] = store.items()
    store[key] = archive.replace(b"PRODUCT", b"PRODUCE")
    assert compile_on("H200", "b")[1] == {}
    assert compile_on("H200")[1] == {"b": "B"}


def test_the_folder_of_choices_does_not_change_a_programs_key():
    from jax._src import cache_key

    assert FOLDER_OPTION in cache_key.env_override_flags_to_exclude_from_cache_key
