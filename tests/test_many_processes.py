"""Two processes of two devices train what one of four trains, and the equations say."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from diamond.dsl.check.presets import PRESETS
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_scheme, load_text
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.core.checkpoints import CheckpointStore
from tests.helpers.launching import (
    children_of,
    distance,
    environment,
    launch,
    same_bits,
    scheme_in,
    wait_for_step,
)
from tests.helpers.machines import on_own_machine, why_no_network
from tests.helpers.traces import list_traced_steps

STEPS = 12
STUDENT = 4
HEAD = f"""\
scheme tiny
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 16 }}
train {{
  optimizer  = adamw(lr = 1e-2)
  loss       = cross_entropy
  steps      = {STEPS}
  checkpoint = 4
  metrics    = [f1, auroc, top_k_accuracy(k = 3)]
}}
"""
TIGHT = f"""{HEAD}
mesh {{ host = 2; chip = 2 }}
replicas over host {{ }}
replicas over chip {{ }}
"""
LOCAL = f"""{HEAD}
mesh {{ site = 2; chip = 2 }}
replicas over site {{
  consistency = local(every = 3, outer = nesterov)
  compression = int8(block = 64, feedback = true)
}}
replicas over chip {{ }}
"""
CUT = f"""{HEAD}
mesh {{ site = 2; host = 2 }}
replicas over site {{ compression = topk(density = 0.1, feedback = true) }}
parallelism {{ zero(stage = 3) over host }}
"""
ACROSS = f"""{HEAD}
mesh {{ host = 4 }}
parallelism {{ zero(stage = 2) over host }}
"""
ENSEMBLE = f"""{HEAD}
mesh {{ member = 2; chip = 2 }}
parallelism {{ ensemble over member }}
replicas over chip {{ }}
distill {{ model = mlp(width = 8); steps = {STUDENT} }}
"""
# Each process has one member, and one of them diverges at once.
POPULATION = f"""{HEAD.replace("adamw", "sgd")}
mesh {{ member = 2; chip = 2 }}
parallelism {{ population(every = 30) over member }}
replicas over chip {{ consistency = local(every = 4, outer = nesterov) }}
vary {{ train.optimizer.lr = 1e-30 .. 1e38 log }}
"""
LATE = f"""{HEAD}
mesh {{ site = 2; chip = 2 }}
replicas over site {{
  consistency = pipelined
  compression = int8(block = 64, feedback = true)
}}
replicas over chip {{ }}
"""
# The middle group has a member in each process.
CODED = f"""{HEAD.replace("batch = 16", "batch = 18")}
mesh {{ host = 6 }}
replicas over host {{ redundancy = coded }}
"""
RULE, FORM = "replicas.site.consistency", "replicas.site.compression"
# What makes the whole of a preset take place within so few steps.
SHORTENED = {
    "fedavg": [f"{RULE}.every=3"],
    "post_local_sgd": [f"{RULE}=synchronous for 4 steps, then local(every = 4)"],
    "diloco": [f"{RULE}.every=3"],
    "streaming_diloco": [
        f"{RULE}.every=6",
        f"{RULE}.delay=2",
        f"{RULE}.fragments=2",
    ],
    "easgd": [f"{RULE}.every=3"],
    "sparseloco": [f"{RULE}.every=3"],
    "muloco": [f"{RULE}.every=3"],
    "powersgd": [f"{FORM}.start=4"],
    "deep_gradient_compression": [f"{FORM}.warmup=4"],
    "onebit_adam": [f"{FORM}.start=4"],
    # A dead ReLU's gradient of 0 comes back from the DCT as a rounding error, which
    # differs between the engines, and which Adam scales up to a step.
    "demo": ["model.activation=gelu"],
}


def with_preset(name):
    """Returns the text of a scheme that has a preset over two processes' devices."""
    text = f"{HEAD}\nmesh {{ site = 4 }}\nreplicas over site {{ include {name} }}"
    return emit_scheme(load_text(text, overrides=SHORTENED.get(name, ()))[0])


SCHEMES = {
    "tight": TIGHT,
    "local": LOCAL,
    "cut": CUT,
    "across": ACROSS,
    "coded": CODED,
    "late": LATE,
    "queued": with_preset("sparse_overlap").replace("every = 6", "every = 2"),
    **{name: with_preset(name) for name in PRESETS},
}


def launched(scheme, out, *options):
    """Returns what two processes print, who end well."""
    process = launch(scheme, out, *options)
    output, errors = process.communicate(timeout=240)
    assert process.returncode == 0, errors
    return output, errors


def session_of(scheme, engine="mesh", overrides=()):
    return open_session(load_scheme(scheme, overrides)[0], scheme.parent, engine=engine)


def trained(scheme, out, engine="mesh"):
    session = session_of(scheme, engine)
    run_session(session, out, NoProgress())
    return session


def state_of(session, out, step=STEPS):
    """Returns what a run folder holds, on four devices of this process."""
    store = CheckpointStore(out / "checkpoints")
    return store.restore(step, session.program.abstract_state)


def expected_by_the_equations(session):
    """Returns the parameters that the reference engine ends with."""
    engine = session.make_reference_engine()
    state = engine.init(jax.random.key(session.scheme.train.seed))
    for step in range(STEPS):
        state, _ = engine.step(state, session.data.batch_at(step))
    return engine.params(state)


def losses_of(out):
    lines = (out / "metrics.jsonl").read_text().splitlines()
    return [
        (each["step"], each["loss"])
        for each in map(json.loads, lines)
        if "loss" in each
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(each, marks=[pytest.mark.slow] if each != "tight" else [])
        for each in SCHEMES
    ],
)
def test_two_processes_train_what_one_does(tmp_path, name):
    scheme = scheme_in(tmp_path, SCHEMES[name])
    session = trained(scheme, tmp_path / "one")
    output, errors = launched(scheme, tmp_path / "two", "--format", "json")
    one, two = (state_of(session, tmp_path / each) for each in ("one", "two"))
    # PowerSGD makes its factors orthogonal, which magnifies the order of sums.
    bound = 1e-5 if name == "powersgd" else 1e-6
    assert distance(two.params, one.params) <= bound
    consolidated = session.program.params(two)
    assert distance(consolidated, expected_by_the_equations(session)) <= 1e-5
    result = json.loads(output)
    metrics = session.program.evaluate(one, session.data.held_out())
    assert len(metrics) == 5
    # The run measures how far loose replicas are apart, and `evaluate` does not.
    result["metrics"].pop("replica_distance", None)
    assert result["metrics"] == pytest.approx(metrics, rel=1e-6)
    losses = losses_of(tmp_path / "one")
    assert len(losses) > 1
    for (step, loss), (other, expected) in zip(
        losses_of(tmp_path / "two"), losses, strict=True
    ):
        assert step == other
        assert loss == pytest.approx(expected, rel=1e-6)
    assert "[rank 1]" not in errors


@pytest.mark.slow
@pytest.mark.parametrize("name", ["local", "late"])
def test_a_run_goes_on_in_another_number_of_processes(tmp_path, name):
    scheme = scheme_in(tmp_path, SCHEMES[name])
    session = trained(scheme, tmp_path / "one")
    launched(scheme, tmp_path / "two", "--set", "train.steps=4")
    half = session_of(scheme, overrides=("train.steps=8",))
    run_session(half, tmp_path / "two", NoProgress())
    launched(scheme, tmp_path / "two")
    one, two = (state_of(session, tmp_path / each) for each in ("one", "two"))
    assert distance(two, one) <= 1e-6


@pytest.mark.slow
def test_a_run_of_four_processes_goes_on_in_three(tmp_path):
    # Three devices divide no dim of the first layer, whose shards are thus padded.
    scheme = scheme_in(tmp_path, ACROSS.replace("batch = 16", "batch = 24"))
    session = trained(scheme, tmp_path / "one")
    launched(scheme, tmp_path / "moved", "--hosts=4", "--set=train.steps=4")
    for steps in 8, STEPS:
        fewer = "--hosts=3", "--set=mesh.host=3", f"--set=train.steps={steps}"
        _, errors = launched(scheme, tmp_path / "moved", *fewer)
        assert f"resuming from the checkpoint of step {steps - 4}" in errors
    one, moved = (state_of(session, tmp_path / each) for each in ("one", "moved"))
    assert distance(moved, one) <= 1e-5


@pytest.mark.slow
def test_an_ensemble_and_its_student(tmp_path):
    scheme = scheme_in(tmp_path, ENSEMBLE)
    session = trained(scheme, tmp_path / "one")
    launched(scheme, tmp_path / "two")
    one, two = (state_of(session, tmp_path / each) for each in ("one", "two"))
    assert distance(two.params, one.params) <= 1e-6
    student = f"student-{STEPS:08}"
    one, two = (
        state_of(session.student, tmp_path / each / student, STUDENT)
        for each in ("one", "two")
    )
    assert distance(two.params, one.params) <= 1e-6


@pytest.mark.slow
def test_each_process_writes_its_own_trace(tmp_path):
    launched(scheme_in(tmp_path, LOCAL), tmp_path / "run", "--profile")
    for rank in range(2):
        folder = tmp_path / "run" / "profile" / f"process-{rank}"
        assert list_traced_steps(folder) == [4, 5, 6, 7, 8]  # Step 3 compiles.


LAST = 600
LONG = ("--set", f"train.steps={LAST}", "--set", "train.checkpoint=100")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rank", "text"),
    [(0, LOCAL), (1, LOCAL), (1, POPULATION)],
    ids=["0", "1", "population"],
)
def test_a_rank_is_killed_and_the_run_ends_bit_for_bit_the_same(tmp_path, rank, text):
    scheme = scheme_in(tmp_path, text)
    launched(scheme, tmp_path / "calm", *LONG)
    process = launch(scheme, tmp_path / "killed", *LONG)
    wait_for_step(process, tmp_path / "killed", 100)
    pids = children_of(process)
    os.kill(pids[rank], signal.SIGKILL)
    _, errors = process.communicate(timeout=240)
    assert process.returncode == 0, errors
    assert "resuming from the checkpoint of step" in errors
    crash = json.loads((tmp_path / "killed" / "crash.json").read_text())
    assert (crash["rank"], crash["kind"], crash["code"]) == (rank, "signal", 9)
    assert not any(Path("/proc", str(pid)).exists() for pid in pids.values())
    session = session_of(scheme, overrides=LONG[1::2])
    calm, killed = (
        state_of(session, tmp_path / each, LAST) for each in ("calm", "killed")
    )
    assert same_bits(calm, killed)


@pytest.mark.slow
@pytest.mark.parametrize("to", ["supervisor", "one rank"])
def test_a_signal_stops_all_after_one_step(tmp_path, to):
    scheme, out = scheme_in(tmp_path, LOCAL), tmp_path / "run"
    process = launch(scheme, out, *LONG)
    wait_for_step(process, out, 100)
    pid = process.pid if to == "supervisor" else children_of(process)[1]
    os.kill(pid, signal.SIGTERM)
    _, errors = process.communicate(timeout=60)
    (step,) = {
        int(line.partition("stopped after step ")[2].partition(";")[0])
        for line in errors.splitlines()
        if "stopped after step" in line
    }
    assert errors.count("stopped after step") == 2
    assert CheckpointStore(out / "checkpoints").latest_step() == step
    assert process.returncode == 143


@pytest.mark.slow
def test_a_run_that_stops_being_finite_is_not_tried_again(tmp_path):
    scheme, out = scheme_in(tmp_path, LOCAL), tmp_path / "run"
    process = launch(scheme, out, "--set", "train.optimizer=sgd(lr = 1e30)")
    _, errors = process.communicate(timeout=120)
    assert process.returncode == 3
    assert "is not finite, so training stopped" in errors
    assert "restarting" not in errors
    crash = json.loads((out / "crash.json").read_text())
    assert (crash["kind"], crash["code"]) == ("exit", 3)
    assert "is not finite, so training stopped" in crash["cause"]


# Plugins that fill the disk for one process, while the other goes on training.
FULL_DISKS = {
    "manifest": """\
from diamond.runtime.core.checkpoints import manifest

def fail(directory):  # Only process 0 calls this.
    raise OSError(28, "No space left on device")

manifest.record_files = fail
""",
    "shards": """\
import jax
from orbax.checkpoint._src.serialization import serialization

write = serialization.async_serialize_from_host

async def fail(*arguments, **options):
    if jax.process_index() == 1:
        raise OSError(28, "No space left on device")
    await write(*arguments, **options)

serialization.async_serialize_from_host = fail
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("place", FULL_DISKS)
def test_a_write_that_fails_in_one_process_ends_all(tmp_path, place):
    scheme, out = scheme_in(tmp_path, LOCAL), tmp_path / "run"
    plugin = tmp_path / "full_disk.py"
    plugin.write_text(FULL_DISKS[place])
    endless = ("--set", "train.steps=1000000", "--set", "train.checkpoint=100")
    process = launch(scheme, out, *endless, "--plugin", str(plugin))
    _, errors = process.communicate(timeout=240)
    assert process.returncode == 3, errors
    assert "the checkpoint of step 100 could not be written: no space" in errors
    assert CheckpointStore(out / "checkpoints").all_steps() == ()


ARRAYS = """\
model mlp { width = 8; layers = 1 }
data arrays { file = "rows.npz"; batch = 16 }
train { steps = 4 }
mesh { host = 2 }
replicas over host { }
"""


def started_on_hosts(tmp_path, text, write_data, main=("-m", "diamond.runtime.cli")):
    """Starts two processes, each in a folder with data of its own."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    pair = []
    for rank in range(2):
        host = tmp_path / f"host{rank}"
        host.mkdir()
        write_data(host, rank)
        command = [sys.executable, *main, "run"]
        command += [str(scheme_in(host, text)), "--out", str(tmp_path / "run")]
        command += ["--coordinator", address, "--num-processes", "2"]
        command += ["--process-id", str(rank), "--interface", "lo"]
        command = on_own_machine(command, f"host{rank}", tmp_path)
        pair.append(
            subprocess.Popen(
                command, env=environment(), stderr=subprocess.PIPE, text=True
            )
        )
    return pair


@pytest.mark.slow
def test_hosts_with_other_data_are_refused_before_the_first_step(tmp_path):
    def write(host, rank):
        rows = np.arange(100.0)[:, None]
        np.savez(host / "rows.npz", x=rows, y=np.arange(100) % (3 + rank))

    pair = started_on_hosts(tmp_path, ARRAYS, write)
    errors = [process.communicate(timeout=240)[1] for process in pair]
    assert [process.returncode for process in pair] == [2, 2]
    assert all("data contents of rows.npz: " in each for each in errors)
    host = socket.gethostname() if why_no_network() else "host1"
    assert all(f"in process 1 on {host}" in each for each in errors)
    assert not (tmp_path / "run").exists()


# A process can catch up with its peers only on batches that it has read ahead. On a
# busy machine, tiny steps outrun the reader, so here each step waits for it.
READING_AHEAD = """
import runpy, time
from diamond.runtime.core.data.prefetch import DEFAULT_DEPTH, Prefetcher
def read(self, original=Prefetcher._read):
    for batch in original(self):
        while not self.error and self._items.qsize() < DEFAULT_DEPTH:
            time.sleep(0.001)
        yield batch
Prefetcher._read = read
runpy.run_module("diamond.runtime.cli", run_name="__main__")
"""


@pytest.mark.slow
def test_data_that_one_host_loses_end_all_with_the_same_step_saved(tmp_path):
    def write(host, rank):
        rows = np.random.default_rng(0).normal(size=(270_000, 64)).astype(np.float32)
        np.save(host / "x.npy", rows)
        np.save(host / "y.npy", (rows[:, 0] > 0).astype(np.int32))

    files = 'file = "x.npy"; targets = "y.npy"'
    text = ARRAYS.replace('file = "rows.npz"', files)
    text = text.replace("steps = 4", "steps = 100_000; checkpoint = 20")
    pair = started_on_hosts(tmp_path, text, write, ("-c", READING_AHEAD))
    wait_for_step(pair[0], tmp_path / "run", 20)
    os.truncate(tmp_path / "host1" / "x.npy", 30_000_000)
    assert (tmp_path / "host1" / "x.npy").stat().st_size == 30_000_000
    errors = [process.communicate(timeout=240)[1] for process in pair]
    assert [process.returncode for process in pair] == [3, 3], errors
    step = CheckpointStore(tmp_path / "run" / "checkpoints").latest_step()
    assert all(f"the checkpoint of step {step} is kept" in each for each in errors)
    assert "x.npy was truncated" in errors[1]


CERTIFY = """
import sys
from pathlib import Path
import jax
from diamond.dsl.load import load_scheme
from diamond.runtime.base.processes.cluster import Cluster
from diamond.runtime.base.processes.join import join_cluster
from diamond.runtime.assembly.session import open_session
cluster = Cluster("options", sys.argv[2], 2, int(sys.argv[3]))
peers = join_cluster(cluster, heartbeat_timeout=30, interface="lo")
scheme, _ = load_scheme(sys.argv[1])
session = open_session(scheme, Path(sys.argv[1]).parent, peers=peers)
print(session.certify())
assert {each.process_index for each in session.program.mesh.devices.flat} == {0, 1}
"""


@pytest.mark.slow
def test_the_program_of_two_processes_is_certified(tmp_path, monkeypatch):
    scheme = scheme_in(tmp_path, LOCAL)
    address = "127.0.0.1:29477"
    command = [sys.executable, "-c", CERTIFY, str(scheme), address]
    pair = [
        subprocess.Popen(
            on_own_machine([*command, str(rank)], f"host{rank}", tmp_path),
            env=environment(),
            stdout=subprocess.PIPE,
            text=True,
        )
        for rank in range(2)
    ]
    outputs = [process.communicate(timeout=120)[0] for process in pair]
    assert [process.returncode for process in pair] == [0, 0]
    # Several processes pack their sums, which shows in the memory.
    monkeypatch.setattr("diamond.compiler.exchange.wire.uses_gloo", lambda: True)
    assert outputs[0] == outputs[1] == f"{session_of(scheme).certify()}\n"


def slurm(rank):
    """Returns the variables that srun sets for a task; the port hangs on the job."""
    return {
        "SLURM_JOB_ID": str(os.getpid()),
        "SLURM_STEP_NODELIST": "localhost",
        "SLURM_NTASKS": "2",
        "SLURM_PROCID": str(rank),
        "SLURM_LOCALID": str(rank),
    }


def open_mpi(rank):
    """Returns the variables that mpirun sets up to Open MPI 4."""
    job = os.getpid() << 12
    return {
        "OMPI_MCA_orte_hnp_uri": f"{job}.0;tcp://127.0.0.1:34911",
        "OMPI_COMM_WORLD_SIZE": "2",
        "OMPI_COMM_WORLD_RANK": str(rank),
        "OMPI_COMM_WORLD_LOCAL_RANK": str(rank),
    }


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", [slurm, open_mpi])
def test_a_scheduler_says_who_is_who(tmp_path, scheduler):
    scheme = scheme_in(tmp_path, TIGHT)
    command = [sys.executable, "-m", "diamond.runtime.cli", "run", str(scheme)]
    command += ["--out", str(tmp_path / "two"), "--interface", "lo"]
    pair = [
        subprocess.Popen(
            on_own_machine(command, f"host{rank}", tmp_path),
            env={**environment(), **scheduler(rank)},
        )
        for rank in range(2)
    ]
    assert [process.wait(timeout=120) for process in pair] == [0, 0]
    session = trained(scheme, tmp_path / "one")
    one, two = (state_of(session, tmp_path / each) for each in ("one", "two"))
    assert distance(two.params, one.params) <= 1e-6
