"""What every test shares: eight virtual devices, golden files, and stored releases."""

import atexit
import gc
import json
import os
import platform
import runpy
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS
from diamond.dsl.vocabulary.registry import FAMILIES
from tests.releases import archives

# A plugin comes after those that it imports, whose assertions pytest rewrites.
pytest_plugins = [
    "tests.helpers.tiers",
    "tests.helpers.covers",
    "tests.helpers.concerned",
    "tests.helpers.measuring",
    "tests.helpers.shares",
    "tests.helpers.skips",
    "tests.helpers.sweeps",
    "tests.helpers.tolerances",
]

# Before anything imports jax.
os.environ.setdefault("JAX_PLATFORMS", "cpu")
flags = ["--xla_force_host_platform_device_count=8"]
if platform.machine() == "x86_64":
    # Without fused multiply-adds two correct programs agree to the last bit, so that
    # they also agree on which side of a rounding boundary a value lies.
    flags.append("--xla_cpu_max_isa=AVX")
# Most of a test's time is compiling, and what is compiled runs a few times on little
# arrays: code that is not optimized, and is not split among threads first, takes less
# than half of the time.
flags += ["--xla_backend_optimization_level=0"]
flags += ["--xla_cpu_parallel_codegen_split_count=1"]
os.environ.setdefault("XLA_FLAGS", " ".join(flags))
# Else each operation carries ten frames of Python's stack through all of XLA's passes.
os.environ.setdefault("JAX_TRACEBACK_IN_LOCATIONS_LIMIT", "0")

# Users of a mirror may set years here, on which the client of Hugging Face overflows.
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT") or 0) > 86400:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "86400"

# Without bytecode, each command that a test starts would compile our sources again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Tracing makes many small objects that live on: looking for garbage among them as often
# as Python does by default takes a tenth of all tests' time.
gc.set_threshold(1_000_000)

# What one test compiled the others read: in this process, in another worker, and in
# commands that tests start, all of which inherit these. A folder that is named outside
# is kept, and the next run reads it too.
os.environ.setdefault("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
os.environ.setdefault("JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES", "-1")
if "JAX_COMPILATION_CACHE_DIR" not in os.environ:
    compiled = tempfile.mkdtemp(prefix="diamond-compiled-")
    os.environ["JAX_COMPILATION_CACHE_DIR"] = compiled
    atexit.register(shutil.rmtree, compiled, ignore_errors=True)
# A command that a test starts without that folder must not write to the user's home.
os.environ["DIAMONDC_PROGRAM_CACHE_GIB"] = "0"


# Tests in the background of a shell ignore SIGINT, and under `nohup` SIGHUP; so
# would the commands that they start.
for number, usual in (
    (signal.SIGINT, signal.default_int_handler),
    (signal.SIGHUP, signal.SIG_DFL),
):
    if signal.getsignal(number) == signal.SIG_IGN:
        signal.signal(number, usual)


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    """Forgets what was compiled before it grows to gigabytes, and no sooner."""
    if "jax" in sys.modules:
        from tests.helpers.compiled import forget_if_many

        forget_if_many()


def pytest_collection_finish() -> None:
    """Keeps modules and tests out of later searches for garbage."""
    gc.freeze()


@pytest.fixture(autouse=True)
def keep_device_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restores the flags that a command in this process changes for its mesh."""
    monkeypatch.setenv("XLA_FLAGS", os.environ["XLA_FLAGS"])


@pytest.fixture(autouse=True)
def keep_precision() -> Generator[None]:
    """Restores the 64-bit mode that an fp64 session leaves on.

    Any other test may come next, and some kernels of JAX fail in that mode.
    """

    def is_on() -> bool:
        # Tests of the language run without JAX.
        return "jax" in sys.modules and sys.modules["jax"].config.read("jax_enable_x64")

    def list_trained() -> set[str]:
        devices = sys.modules.get("diamond.runtime.devices")
        return devices._precisions_trained_in if devices else set()

    was_on, trained = is_on(), set(list_trained())
    yield
    if is_on() != was_on:
        sys.modules["jax"].config.update("jax_enable_x64", was_on)
    list_trained().intersection_update(trained)


@pytest.fixture
def copy_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[str], Any]:
    """Unpacks `RELEASE` or `RELEASE/FEATURE`, and returns its expected values.

    The copy is in `tmp_path`, which becomes the working directory. The terms of any
    `plugin.py` in it are registered.
    """

    def copy(name: str) -> Any:
        archives.unpack(name, tmp_path)
        shutil.copy(archives.HERE / "points.npz", tmp_path)
        monkeypatch.chdir(tmp_path)
        if name == "322861fb":  # Its user has to take the changelog's upgrade steps.
            text = Path("tiny.diamond").read_text().replace("law", "distribution")
            text = text.replace("momentum = 1.0", "momentum = 0.999999999")
            Path("tiny.diamond").write_text(text)
        if Path("plugin.py").exists():
            runpy.run_path("plugin.py")
        return json.loads(Path("expected.json").read_text())

    return copy


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "unsteady: a slow test that needs a quiet machine or the internet, "
        "which no change brings into the gate",
    )


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--update-golden",
        action="store_true",
        help="write the golden files anew instead of holding the results against them",
    )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Puts the longest tests first, so that no worker waits for them at the end."""
    # Whole runs stand beside this file.
    items.sort(key=lambda item: item.path.parent != Path(__file__).parent)
    # The simulator's stories take minutes in a single case.
    items.sort(key=lambda item: item.path.parent.name != "simulation")
    # One slow case of this test resumes thousands of runs, and outlasts them all.
    items.sort(key=lambda item: "::test_json_of_other_types[" not in item.nodeid)


@pytest.fixture(autouse=True)
def own_words(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Forgets the words that a test adds to the language."""
    for family in FAMILIES:
        monkeypatch.setitem(FAMILIES, family, FAMILIES[family])
    yield
    OPTIMIZERS[:] = [row for row in OPTIMIZERS if not row.function]


@pytest.fixture
def golden(request: pytest.FixtureRequest) -> Callable[[Path, str], None]:
    """Holds a text against a golden file, or writes it with `--update-golden`."""

    def hold(path: Path, text: str) -> None:
        if request.config.getoption("--update-golden"):
            path.write_text(text, encoding="utf-8")
        assert path.read_text(encoding="utf-8") == text

    return hold
