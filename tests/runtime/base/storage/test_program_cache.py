"""Commands keep compiled programs in a bounded cache that only the user can write."""

import os
import subprocess
import sys
from pathlib import Path

import jax
import pytest

from diamond.compiler.backend.compat import autotuning
from diamond.compiler.backend.compat import cache as compat_cache
from diamond.compiler.backend.compat import processes as compat_processes
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.storage import program_cache
from diamond.runtime.base.storage.program_cache import LIMIT_VARIABLE, ProgramCache
from diamond.runtime.base.system.native_log import drop_lines
from diamond.runtime.base.system.notes import WarningNote
from diamond.runtime.cli.scheme import load_policy, load_scheme
from diamond.runtime.devices import prepare_devices
from diamond.runtime.failures import SetupError

MIB = 2**20
SCHEME = """
model mlp { width = 8 }
data digits { batch = 8 }
train { optimizer = sgd(lr = 0.1); loss = cross_entropy; steps = 2 }
mesh { chip = 2 }
replicas over chip {}
"""


def test_an_entry_is_read_back_replaced_and_for_the_user_alone(tmp_path):
    cache = ProgramCache(tmp_path, 8 * MIB)
    assert cache.get("step") is None
    cache.put("step", b"cut sh")
    cache.put("step", b"whole")
    assert cache.get("step") == b"whole"
    [entry] = tmp_path.iterdir()
    assert entry.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("fault", ["writable", "foreign", "link", "processor"])
def test_an_entry_that_cannot_be_trusted_is_missed(tmp_path, monkeypatch, fault):
    cache = ProgramCache(tmp_path, 8 * MIB)
    cache.put("step", b"code")
    [entry] = tmp_path.iterdir()
    if fault == "writable":
        entry.chmod(0o620)
    elif fault == "foreign":
        monkeypatch.setattr(os, "geteuid", lambda: entry.stat().st_uid + 1)
    elif fault == "link":
        entry.symlink_to(entry.rename(tmp_path / "elsewhere"))
    else:
        monkeypatch.setattr(program_cache, "_describe_host", lambda: "another")
    assert cache.get("step") is None


def test_the_host_is_known_by_its_cores_and_instructions(monkeypatch):
    describe = program_cache._describe_host.__wrapped__
    before = describe()
    assert sys.platform != "linux" or "flags" in before or "Features" in before
    monkeypatch.setattr(program_cache, "count_cores", lambda: 1000)
    assert describe() != before


def test_the_entries_used_longest_ago_make_room(tmp_path):
    (tmp_path / "notes.txt").write_text("not ours")
    cache = ProgramCache(tmp_path, 2 * MIB)
    for index in range(20):
        cache.put(str(index), bytes(MIB // 4))
        os.utime(tmp_path / program_cache._name_entry(str(index)), (index, index))
        assert cache.get("0")
        assert sum(x.stat().st_size for x in tmp_path.glob("*.program")) <= 2 * MIB
    kept = [index for index in range(20) if cache.get(str(index))]
    assert kept == [0, *range(13, 20)]
    cache.put("large", bytes(MIB))
    assert cache.get("large") is None
    assert (tmp_path / "notes.txt").exists()


def test_a_folder_that_cannot_be_written_raises_nothing(tmp_path):
    cache = ProgramCache(tmp_path / "gone", 8 * MIB)
    cache.put("step", b"code")
    assert cache.get("step") is None


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Acts as in a user's shell, and lists the caches that JAX would have got."""
    stores = []
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv(LIMIT_VARIABLE)
    monkeypatch.setattr(program_cache, "_note", None)
    monkeypatch.setattr(autotuning, "_store", None)
    monkeypatch.setattr(program_cache, "_opened", None, raising=False)
    monkeypatch.setattr(compat_cache, "install_cache", lambda x, _: stores.append(x))
    chosen = jax.config.values["jax_compilation_cache_dir"]
    jax.config.update("jax_compilation_cache_dir", None)
    yield stores
    jax.config.update("jax_compilation_cache_dir", chosen)


def test_processes_of_a_mesh_keep_only_their_autotuning(installed, monkeypatch):
    monkeypatch.setattr(compat_processes, "get_process_index_and_count", lambda: (0, 2))
    program_cache.allow_cache(pytest.fail)
    program_cache.open_cache()
    assert not installed and isinstance(autotuning._store, ProgramCache)


def test_only_a_command_opens_the_cache_and_only_once(installed, tmp_path):
    prepare_devices(1)
    assert not installed and not list(tmp_path.iterdir())
    program_cache.allow_cache(pytest.fail)
    prepare_devices(1)
    prepare_devices(1)
    assert len(installed) == 1
    assert (tmp_path / "diamondc/programs").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    "reason", ["off", "own", "dump", "policy", "no home", "read-only"]
)
def test_no_cache_is_opened_in_silence(installed, tmp_path, monkeypatch, reason):
    program_cache.allow_cache(pytest.fail)
    monkeypatch.chdir(tmp_path)
    if reason == "off":
        monkeypatch.setenv(LIMIT_VARIABLE, "0")
    elif reason == "own":
        jax.config.update("jax_compilation_cache_dir", "mine")
    elif reason == "dump":
        monkeypatch.setenv("XLA_FLAGS", "--xla_dump_to=dumps")
    elif reason == "policy":
        Path("policy.diamond").write_text("policy { every = 50 }")
        load_policy("policy.diamond")
    else:
        monkeypatch.setenv("XDG_CACHE_HOME", "~" if reason == "no home" else os.devnull)
    program_cache.open_cache()
    assert not installed and not list(tmp_path.glob("**/programs"))


@pytest.mark.parametrize(
    "block",
    [
        "policy { every = 1 }",
        "train { privacy = private(epsilon = 3, delta = 1e-5, clip = 1) }",
        "",
    ],
)
@pytest.mark.parametrize("is_open", [False, True])
def test_a_scheme_that_protects_its_rows_keeps_no_program(
    installed, tmp_path, block, is_open
):
    (file := tmp_path / "a.diamond").write_text(
        "model mlp { width = 2; layers = 1 }\n"
        "data digits { batch = 16; partition = even }\n"
        f"mesh {{ site = 2 }}\nreplicas over site {{ }}\n{block}"
    )
    program_cache.allow_cache(pytest.fail)
    if is_open:  # `replay` sets up its devices first, and loads no file.
        program_cache.open_cache()
        open_session(load_text(file.read_text())[0], tmp_path, engine=None)
    else:
        load_scheme(str(file), ())
        program_cache.open_cache()
    for cache in installed:
        cache.put("key", b"a program with the weights of the classes")
    assert bool([*tmp_path.glob("diamondc/programs/*")]) == (not block)


def test_a_folder_that_others_can_write_is_refused(installed, tmp_path):
    notes = []
    tmp_path.chmod(0o777)
    assert not program_cache.keep_programs_in(tmp_path, notes.append)
    [note] = notes
    assert isinstance(note, WarningNote) and f"others can write to {tmp_path}" in note
    assert not installed


@pytest.mark.parametrize("text", ["much", "-1", "nan", "inf"])
def test_a_limit_that_is_no_size_is_an_error(installed, tmp_path, monkeypatch, text):
    monkeypatch.setenv(LIMIT_VARIABLE, text)
    with pytest.raises(SetupError, match=f"{LIMIT_VARIABLE} is `{text}`: set it to"):
        program_cache.keep_programs_in(tmp_path, pytest.fail)


def test_only_the_false_alarm_is_dropped_from_stderr(capfd):
    alarm = b"E0 Loading XLA:CPU AOT result. Target machine feature +%s is not\n"
    with drop_lines(program_cache._FALSE_ALARM):
        os.write(2, alarm % b"prefer-no-gather" + alarm % b"avx512f")
    os.write(2, b"later\n")
    assert capfd.readouterr().err == (alarm % b"avx512f").decode() + "later\n"


@pytest.mark.slow
def test_a_second_run_compiles_only_what_the_cache_would_spoil(tmp_path):
    (tmp_path / "tiny.diamond").write_text(SCHEME)
    env = {name: x for name, x in os.environ.items() if "_CACHE" not in name}
    env |= {"XDG_CACHE_HOME": str(tmp_path)}

    def run(out, *options):
        """Returns what was printed, and the entries that were written anew."""
        before = {x: x.stat().st_ino for x in tmp_path.glob("diamondc/programs/*")}
        command = sys.executable, "-m", "diamond.runtime.cli", "run", "tiny.diamond"
        command += "--out", out, *options
        printed = subprocess.check_output(command, env=env, cwd=tmp_path, text=True)
        entries = tmp_path.glob("diamondc/programs/*")
        written = [x for x in entries if before.get(x) != x.stat().st_ino]
        return [line for line in printed.splitlines() if "loss" in line], written

    losses, written = run("first")
    assert losses and len(written) > 3
    assert run("second") == (losses, [])
    os.truncate(written[0], 100)
    assert run("mended") == (losses, written[:1])
    # Stage 2 reduces the gradients inside the loop over microbatches.
    looped = "parallelism { zero(stage = 2) over chip }"
    looped = SCHEME.replace("replicas over chip {}", looped)
    (tmp_path / "tiny.diamond").write_text(looped)
    run("looped", "--set=train.accumulate=2")
    assert len(run("looped again", "--set=train.accumulate=2")[1]) == 1
