"""Runs and data in a real S3 server, from hosts with disks of their own."""

import contextlib
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

import diamond
from benchmarks.buckets.store import KEY, SECRET, open_store
from diamond.runtime.core.checkpoints import CheckpointReader
from tests.helpers import stages
from tests.helpers.launching import environment
from tests.helpers.machines import PORT, needs_network, read_losses

pytestmark = [
    pytest.mark.slow,
    needs_network,
    pytest.mark.skipif(not shutil.which("weed"), reason="needs SeaweedFS"),
]
ALONE = """
model mlp { width = 16; layers = 1 }
data digits { batch = 16 }
train { steps = 40; checkpoint = 10; optimizer = adamw(lr = 0.01) }
"""
SITES = "mesh { site = 2 }\nreplicas over site { consistency = local(every = 2) }\n"
ENDLESS = ("--set", "train.steps=10_000_000", "--set", "train.checkpoint=200")


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with open_store(tmp_path_factory.mktemp("store"), num_hosts=5) as opened:
        yield opened


class Lab:
    """Starts commands on hosts. Each gets a new disk, which no other one sees."""

    def __init__(self, store, folder, stack):
        self.store, self.folder, self._stack = store, folder, stack
        self.url, self._numbers = f"s3://lab/{folder.name}/run", itertools.count()
        (folder / "disk").mkdir()
        (folder / "alone.diamond").write_text(ALONE)
        (folder / "pair.diamond").write_text(ALONE + SITES)

    def start(self, *arguments, host=1, program=("-m", "diamond.runtime.cli"), **more):
        number = next(self._numbers)
        variables = self.store.environment() | {"XDG_CACHE_HOME": f"{self.folder}/disk"}
        variables |= {"XLA_FLAGS": environment()["XLA_FLAGS"]} | more
        if "--num-processes" in arguments or "launch" in arguments:
            variables["JAX_ENABLE_COMPILATION_CACHE"] = "0"
        mount = ("sh", "-c", 'mount -t tmpfs disk disk && exec "$@"', "sh")
        command = [*mount, sys.executable, *program, *map(str, arguments)]
        log = self.folder / f"{number}.log"
        with log.open("w") as file:
            process = subprocess.Popen(
                self.store.hosts[host].inside(*command),
                cwd=self.folder,
                env={name: x for name, x in variables.items() if x is not None},
                stdout=file,
                stderr=file,
            )
        process.read = log.read_text
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def start_pair(self, hosts, *arguments, file="pair.diamond", caches=None):
        group = ["--coordinator", f"host{hosts[0]}:{PORT}", "--num-processes", 2]
        command = ["run", file, *arguments, *group, "--process-id"]
        disks = [
            {"XDG_CACHE_HOME": f"{self.folder}/{x}"} for x in caches or ["disk"] * 2
        ]
        return [
            self.start(*command, i, host=host, **disks[i])
            for i, host in enumerate(hosts)
        ]

    def call(self, *arguments, code=0, **keywords):
        return finish(self.start(*arguments, **keywords), code)

    def read_status(self):
        arguments = ["-m", "diamond.runtime.cli", "status", self.url, "--format=json"]
        with contextlib.suppress(subprocess.CalledProcessError):
            return json.loads(self.store.python(*arguments))[0]
        return {}

    def wait_for_checkpoint(self, process, after=0):
        while (step := self.read_status().get("checkpoint") or 0) <= after:
            assert process.poll() is None, process.read()
            time.sleep(1)
        return step

    def download(self, url=None):
        folder = self.folder / f"copy-{next(self._numbers)}"
        self.store.copy(url or self.url, folder)
        return folder


@pytest.fixture
def lab(store, tmp_path):
    store.set_faults("none")
    with contextlib.ExitStack() as stack:
        yield Lab(store, tmp_path, stack)


def finish(process, code=0):
    assert process.wait(timeout=900) == code, process.read()
    assert not re.search(f"{KEY}|{SECRET}|10.77.0.1:|Traceback", process.read())
    return process.read()


def wait_for_text(process, text):
    while text not in process.read():
        assert process.poll() is None, process.read()
        time.sleep(0.05)


def read_state(run):
    reader = CheckpointReader(run / "checkpoints", warn=pytest.fail)
    step = reader.latest_step()
    return step, {k: x.tobytes() for k, x in reader.load_arrays(step, ("",)).items()}


def assert_like_a_run_on_a_disk(lab, file="alone.diamond", *options):
    copy = lab.download()
    step, _ = state = read_state(copy)
    lab.call("run", file, "--out=plain", "--set", f"train.steps={step}", *options)
    assert state == read_state(lab.folder / "plain")
    return copy


def test_hosts_lose_their_disks_and_others_resume(lab):
    plain = lab.start_pair((1, 2), "--out", "plain")
    list(map(finish, plain))
    list(map(finish, lab.start_pair((1, 2), "--out", lab.url, "--set=train.steps=20")))
    half = lab.download()
    output, _ = map(finish, lab.start_pair((3, 4), "--out", lab.url))
    assert "resuming from the checkpoint of step 20" in output
    assert f"{lab.url}/checkpoints/step-00000040" in output
    copy = lab.download()
    assert read_state(copy) == read_state(lab.folder / "plain")
    assert read_losses(copy)[40] == read_losses(lab.folder / "plain")[40]
    steps = sorted(path.name for path in (copy / "checkpoints").iterdir())
    assert steps == ["step-00000030", "step-00000040"]
    lab.store.copy(half, f"{lab.url}-one")
    output = lab.call("run", "pair.diamond", "--out", f"{lab.url}-one", host=3)
    assert "resuming from the checkpoint of step 20" in output
    losses = read_losses(lab.download(f"{lab.url}-one"))
    assert losses[40] == pytest.approx(read_losses(copy)[40], rel=1e-5)


def test_hosts_store_padded_shards_and_another_mesh_resumes(lab):
    # Of the six shards of each large parameter, the last has padding.
    text = ALONE.replace("16", "19", 1).replace("batch = 16", "batch = 30")
    text += "mesh { node = 2; gpu = 3 }\nparallelism { zero over node, gpu }\n"
    (lab.folder / "pair.diamond").write_text(text)
    list(map(finish, lab.start_pair((1, 2), "--out", "plain")))
    list(map(finish, lab.start_pair((1, 2), "--out", lab.url, "--set=train.steps=20")))
    lab.store.copy(lab.download(), f"{lab.url}-one")
    list(map(finish, lab.start_pair((3, 4), "--out", lab.url)))
    assert read_state(lab.download()) == read_state(lab.folder / "plain")
    five = "--set=mesh.node=1", "--set=mesh.gpu=5"
    output = lab.call("run", "pair.diamond", "--out", f"{lab.url}-one", *five)
    assert "resuming from the checkpoint of step 20" in output
    losses = read_losses(lab.download(f"{lab.url}-one"))
    assert losses[40] == pytest.approx(read_losses(lab.folder / "plain")[40], rel=1e-5)


def test_a_run_from_a_disk_is_read_and_continued_in_a_bucket(lab):
    lab.call("run", "alone.diamond", "--out", "first", "--set", "train.steps=20")
    (lab.folder / "first/checkpoints/step-00000010/notes.txt").write_text("mine")
    lab.store.copy(lab.folder / "first", lab.url)
    output = lab.call("run", "alone.diamond", "--out", lab.url)
    assert "resuming from the checkpoint of step 20" in output
    copy = assert_like_a_run_on_a_disk(lab)
    old = copy / "checkpoints/step-00000010"
    assert [path.name for path in old.iterdir()] == ["notes.txt"]
    for path in copy.rglob("*"):
        assert path.is_dir() or not re.search(b"(?i)canary|10.77", path.read_bytes())
    assert re.search(f"{lab.url} +finished", lab.call("status", lab.url, host=2))
    np.save(lab.folder / "x.npy", np.zeros((3, 8, 8, 1), np.float32))
    for name, run in (("a", lab.url), ("b", "plain")):
        lab.call("predict", run, "x.npy", "--to", f"{name}.csv", host=2)
        lab.call("export", run, "--to", f"{name}.safetensors", host=2)
    for suffix in ("csv", "safetensors"):
        files = (lab.folder / f"{name}.{suffix}" for name in "ab")
        assert len({file.read_bytes() for file in files}) == 1
    assert "plotted 1 run" in lab.call("plot", lab.url, "--to", "a.png", host=2)
    lab.call("report", lab.url, "--to", "a.html", host=2)
    assert "disk/diamondc" not in (lab.folder / "a.html").read_text()


def test_python_trains_and_restores_through_googles_protocol(lab):
    script = """if True:
        import diamond, jax, numpy as np
        scheme, out = diamond.load("alone.diamond"), "gs://open/python"
        diamond.run(diamond.load("alone.diamond", "train.steps=20"), out)
        model = diamond.run(scheme, out).load_model()
        program, x = diamond.compile(scheme), np.ones((1, 8, 8, 1), np.float32)
        assert (program.model(diamond.restore(program, out))(x) == model(x)).all()
    """
    output = lab.call(script, program=["-c"])
    assert "resuming from the checkpoint of step 20" in output
    lab.url = "s3://open/python"
    assert_like_a_run_on_a_disk(lab)


@pytest.mark.parametrize("engine", ["mesh", "actors"])
def test_launch_resumes_with_either_engine(lab, engine):
    command = ["launch", "pair.diamond", "--hosts=2", "--engine", engine]
    lab.call(*command, "--out", lab.url, "--set", "train.steps=20")
    output = lab.call(*command, "--out", lab.url, host=2)
    origin = {"mesh": "the checkpoint of step", "actors": "step"}[engine]
    assert f"resuming from {origin} 20" in output
    if engine == "actors":  # They save one member's optimizer state, on a disk too.
        lab.call(*command, "--out", "plain", "--set", "train.steps=20")
    lab.call(*command, "--out", "plain")
    assert read_state(lab.download()) == read_state(lab.folder / "plain")


def test_launched_stages_branch_from_a_bucket_into_another(lab):
    settings = {"optimizer": "adam(lr = 0.01)", "train": "adapt = lora(rank = 2)"}
    text = stages.write_scheme(lab.folder, **settings).replace("fp64", "fp32")
    (lab.folder / "stages.diamond").write_text(text)
    command = ["launch", "stages.diamond", "--hosts=2", "--engine=actors"]
    lab.call(*command, "--out", f"{lab.url}-first", "--set", "train.steps=4")
    command += ["--branch-from", f"{lab.url}-first/checkpoints/step-00000004"]
    command += ["--change", "--set", "train.optimizer=adam(lr=0.003)"]
    assert "resuming from step 4" in lab.call(*command, "--out", lab.url, host=2)
    lab.call(*command, "--out", "plain")
    assert read_state(lab.download()) == read_state(lab.folder / "plain")


@pytest.mark.long
def test_30_kills_at_random_moments_lose_no_checkpoint(lab):
    rng, saved, num_advances = random.Random(0), 0, 0
    for _ in range(30):
        lab.store.set_faults(rng.choice(["none", "flaky"]))
        process = lab.start("run", "alone.diamond", "--out", lab.url, *ENDLESS)
        if saved:
            wait_for_text(process, f"resuming from the checkpoint of step {saved}\n")
            time.sleep(rng.uniform(0, 6))
        else:
            lab.wait_for_checkpoint(process)
        process.kill()
        assert "corrupt" not in finish(process, -signal.SIGKILL)
        time.sleep(0.5)  # A request may still be on its way.
        step = lab.read_status()["checkpoint"]
        assert step >= saved
        num_advances, saved = num_advances + (step > saved), step
    assert num_advances >= 5
    assert {"503", "cut", "unanswered"} <= set(lab.store.list_faults())
    length = f"--set=train.steps={saved + 200}"
    lab.call("run", "alone.diamond", "--out", lab.url, *ENDLESS[2:], length)
    copy = assert_like_a_run_on_a_disk(
        lab, "alone.diamond", "--set=train.checkpoint=9999"
    )
    assert len(list((copy / "checkpoints").glob("*/MANIFEST.json"))) == 2


@pytest.mark.long
def test_training_goes_on_while_the_store_is_away(lab):
    evaluate = "--set=train.evaluate=200"
    processes = lab.start_pair((1, 2), "--out", lab.url, *ENDLESS, evaluate)
    lab.wait_for_checkpoint(processes[0])
    lab.store.set_faults("stall")
    time.sleep(20)
    saved, num_lines = (
        lab.read_status()["checkpoint"],
        processes[0].read().count("held"),
    )
    time.sleep(40)
    assert processes[0].read().count("held") > num_lines + 2  # and so two saves
    assert lab.read_status()["checkpoint"] == saved
    lab.store.set_faults("flaky")
    lab.wait_for_checkpoint(processes[0], after=saved)
    processes[1].terminate()
    output, _ = (finish(process, 128 + signal.SIGTERM) for process in processes)
    assert f"stopped after step {read_state(lab.download())[0]};" in output


def list_local_steps(cache):
    folders = (Path(x) for x, _, names in os.walk(cache) if "MANIFEST.json" in names)
    return {int(x.name[5:]) for x in folders if ".pins" not in x.parts}


def save_during_an_outage(lab, process, cache):
    """Returns a step that is on the disk, and that the bucket will not get."""
    lab.wait_for_checkpoint(process)
    lab.store.set_faults("stall")
    step = max(list_local_steps(cache), default=0) + 600
    while max(list_local_steps(cache), default=0) <= step:
        assert process.poll() is None, process.read()
        time.sleep(0.1)
    return step


@pytest.mark.parametrize("caches", ["aa", "ab"], ids=["shared home", "own disks"])
def test_checkpoints_of_an_outage_outlive_a_kill(lab, caches):
    processes = lab.start_pair((1, 2), "--out", lab.url, *ENDLESS, caches=caches)
    saved = save_during_an_outage(lab, processes[0], lab.folder / "a")
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()
    lab.store.set_faults("none")
    lab.call("status", lab.url, XDG_CACHE_HOME=str(lab.folder / "a"))
    assert lab.read_status()["checkpoint"] < saved
    # The ranks change places, so that neither finds the copy of its own number.
    length = f"--set=train.steps={max(list_local_steps(lab.folder / 'a')) + 10}"
    options = [*ENDLESS[2:], length]
    processes = lab.start_pair((2, 1), "--out", lab.url, *options, caches=caches[::-1])
    output, _ = map(finish, processes)
    assert (
        int(re.search(r"checkpoint of step (\d+)\n", output.replace(",", ""))[1])
        >= saved
    )
    assert not list_local_steps(lab.folder / "a") | list_local_steps(lab.folder / "b")
    list(map(finish, lab.start_pair((1, 2), "--out=plain", *options)))
    copy = lab.download()
    assert read_state(copy) == read_state(lab.folder / "plain")
    assert read_losses(copy) == read_losses(lab.folder / "plain")


def test_launch_restarts_from_the_checkpoints_of_an_outage(lab):
    cache = lab.folder / "cache"
    command = ["launch", "pair.diamond", "--hosts=2", "--out", lab.url, *ENDLESS]
    process = lab.start(*command, XDG_CACHE_HOME=str(cache))
    saved = save_during_an_outage(lab, process, cache)
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    for worker in children.read_text().split():
        os.kill(int(worker), signal.SIGKILL)
    lab.store.set_faults("none")
    wait_for_text(process, "resuming from")
    process.terminate()
    output = finish(process, 128 + signal.SIGTERM).replace(",", "")
    assert "sent the checkpoints that an earlier start had saved" in output
    assert int(re.search(r"from the checkpoint of step (\d+)", output)[1]) >= saved


def test_a_live_run_has_its_log_in_pieces_and_any_clock_sees_it_train(lab):
    lab.call(
        "run", "alone.diamond", "--out", lab.url, *ENDLESS[2:], "--set=train.steps=4000"
    )
    [first] = [x.read_bytes() for x in lab.download().glob("metrics*")]
    process = lab.start("run", "alone.diamond", "--out", lab.url, *ENDLESS)
    lab.wait_for_checkpoint(process, after=4000)
    script = """if True:
        import runpy, time
        true_time = time.time
        time.time = lambda: true_time() + 600
        runpy.run_module("diamond.runtime.cli", run_name="__main__")
    """
    assert "training" in lab.call(script, "status", lab.url, program=["-c"], host=2)
    process.kill()
    process.wait()
    copy, saved = lab.download(), lab.read_status()["checkpoint"]
    # Small pieces are merged into the first only once they are eight times as long.
    assert (copy / "metrics.jsonl").read_bytes() == first or saved > 8 * 4000
    lab.call("run", "alone.diamond", "--out", copy, f"--set=train.steps={saved + 10}")
    assert sorted(read_losses(copy)) == list(range(10, saved + 11, 10))


def test_keys_that_are_replaced_in_their_file_are_read(lab):
    script = f"""if True:
        from pathlib import Path
        from diamond.runtime.extensions.buckets.bucket import Bucket
        text = "[default]\\naws_access_key_id = {KEY}\\naws_secret_access_key = %s"
        Path("keys").write_text(text % "revoked")
        bucket = Bucket(Path("s3/lab/renewed"))
        Path("keys").write_text(text % "{SECRET}")
        names = [str(i) for i in range(3)]
        for name in names:
            bucket.write(name, b"data", None)
        bucket.delete(["absent", *names[1:]])
        assert list(bucket.list_all()) == ["0"]
    """
    variables = {"AWS_ACCESS_KEY_ID": None, "AWS_SHARED_CREDENTIALS_FILE": "keys"}
    lab.call(script, program=["-c"], **variables)


def test_a_flipped_byte_falls_back_to_the_previous_checkpoint(lab):
    lab.call("run", "alone.diamond", "--out", lab.url, "--set", "train.steps=20")
    copy = lab.download()
    shards = (copy / "checkpoints/step-00000020/state").rglob("*")
    shard = max(filter(type(copy).is_file, shards), key=lambda x: x.stat().st_size)
    data = bytearray(shard.read_bytes())
    data[len(data) // 2] ^= 1
    shard.write_bytes(data)
    lab.store.copy(copy, lab.url)
    output = lab.call("run", "alone.diamond", "--out", lab.url, host=2)
    resuming = "resuming from the checkpoint of step 10"
    assert re.search(f"step 20 is corrupt.*SHA-256(.|\n)*{resuming}", output)
    kept = assert_like_a_run_on_a_disk(lab) / "checkpoints/step-00000020.damaged"
    assert data in [x.read_bytes() for x in kept.rglob(shard.name) if x.is_file()]


@pytest.mark.long
def test_of_two_runs_started_at_once_exactly_one_trains(lab):
    script = """if True:
        import pathlib, sys, time, diamond
        scheme, name = diamond.load("alone.diamond"), sys.argv[2]
        def wait_for(name):
            while not pathlib.Path(name).exists():
                time.sleep(0.001)
        for i in range(20):
            pathlib.Path(f"ready-{i}-{name}").touch()
            wait_for(f"ready-{i}-a"), wait_for(f"ready-{i}-b")
            def train(metrics, step):
                pathlib.Path(f"trained-{i}-{name}").touch()
                while len(list(pathlib.Path().glob(f"[tr]*ed-{i}-*"))) < 2:
                    time.sleep(0.01)
            try:
                diamond.run(scheme, f"{sys.argv[1]}-{i}", log=train, progress=False)
            except diamond.runtime.failures.SetupError as error:
                assert "is in use by process" in str(error), error
                pathlib.Path(f"refused-{i}-{name}").touch()
    """
    starts = [
        lab.start(script, lab.url, name, program=["-c"], host=host)
        for host, name in enumerate("ab", 1)
    ]
    list(map(finish, starts))
    for i, outcome in itertools.product(range(20), ("trained", "refused")):
        assert len(list(lab.folder.glob(f"{outcome}-{i}-*"))) == 1


def test_a_frozen_writer_leaves_its_successor_alone(lab):
    frozen = lab.start("run", "alone.diamond", "--out", lab.url, *ENDLESS)
    lab.wait_for_checkpoint(frozen)
    command = ["run", "alone.diamond", "--out", lab.url]
    assert "is in use by process" in lab.call(*command, host=2, code=2)
    frozen.send_signal(signal.SIGSTOP)
    time.sleep(1)
    lab.call(
        *command, f"--set=train.steps={lab.read_status()['checkpoint'] + 30}", host=2
    )
    before = lab.download()
    frozen.send_signal(signal.SIGCONT)
    assert "another run has taken over" in finish(frozen, 3)
    after = lab.download()
    assert read_state(after) == read_state(before)
    for path in filter(type(before).is_file, before.rglob("*")):
        assert (after / path.relative_to(before)).read_bytes() == path.read_bytes()


@pytest.mark.parametrize(
    ("url", "variables", "message"),
    [
        ("s3://absent/run", {}, "there is no such bucket"),
        ("s3://lab/run", {"AWS_SECRET_ACCESS_KEY": "wrong"}, "access is denied"),
        ("s3://lab/run", {"AWS_ENDPOINT_URL": "http://127.0.0.1:1"}, "does not answer"),
        ("s3://lab/run", {"AWS_ACCESS_KEY_ID": None}, "there are no credentials"),
        ("s3://lab/run", {"AWS_PROFILE": "absent"}, "ProfileNotFound"),
        ("s3://open/lax", {"AWS_SKIP_SIGNATURE": "true"}, "no conditional writes"),
        ("s3://lab", {}, "neither empty nor a run directory"),
        ("gs://lab/run", {}, "access is denied"),
    ],
)
def test_a_store_that_cannot_be_used_stops_the_run_at_once(
    lab, url, variables, message
):
    lab.store.set_faults("lax" if "lax" in url else "none")
    code = 69 if message == "does not answer" else 2
    output = lab.call("run", "alone.diamond", "--out", url, code=code, **variables)
    assert message in output
    assert not re.search(r"step \d|127.0.0.1", output)


def test_keys_and_endpoint_may_come_from_a_profile(lab):
    (lab.folder / "run").mkdir()
    (lab.folder / "run/run.json").write_text('{"scheme": "tiny"}')
    lab.store.copy(lab.folder / "run", lab.url)
    endpoint = lab.store.environment()["AWS_ENDPOINT_URL"]
    (lab.folder / "config").write_text(f"[profile lab]\nendpoint_url = {endpoint}\n")
    keys = f"[lab]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n"
    (lab.folder / "keys").write_text(keys)
    unset = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"]
    files = {"AWS_CONFIG_FILE": "config", "AWS_SHARED_CREDENTIALS_FILE": "keys"}
    variables = dict.fromkeys(unset) | files | {"AWS_PROFILE": "lab"}
    assert "stopped" in lab.call("status", lab.url, **variables)


@pytest.mark.long
def test_1100_files_of_data_and_frozen_weights_come_from_a_bucket(lab):
    root, url = lab.folder / "root", f"{lab.url}-data"
    (root / "my text").mkdir(parents=True)
    for i in range(1100):
        (root / f"my text/{i} 100%+é.txt").write_text(f"this is file number {i}\n")
    model = "model transformer { layers = 1; width = 16; heads = 2; context = 8 }\n"
    model += 'data text { files = "my text/*.txt"; batch = 4 }\n'
    (root / "base.diamond").write_text(f"{model}train {{ steps = 1 }}")
    diamond.run(diamond.load(root / "base.diamond"), lab.folder / "base", root)
    diamond.export(lab.folder / "base", root / "base.safetensors")
    train = 'steps = 6; checkpoint = 2; pretrained = "base.safetensors"; adapt = lora'
    text = f"{model}train {{ {train} }}\n{SITES}"
    (lab.folder / "pair.diamond").write_text(text)
    lab.store.copy(root, url)
    options = ["--out", lab.url, "--data-root", url]
    output, _ = map(finish, lab.start_pair((1, 2), *options, "--set=train.steps=4"))
    assert "downloading 1101 files" in output
    output, _ = map(finish, lab.start_pair((3, 4), *options))
    assert "resuming from the checkpoint of step 4" in output
    list(map(finish, lab.start_pair((1, 2), "--out=plain", "--data-root", root)))
    copy = lab.download()
    assert len(list(copy.glob("checkpoints/frozen-*"))) == 1
    assert read_state(copy) == read_state(lab.folder / "plain")


@pytest.mark.long
@pytest.mark.parametrize("engine", ["mesh", "actors", "stages"])
def test_launched_hosts_outwait_an_outage_of_their_tokens(lab, engine):
    (root := lab.folder / "root").mkdir()
    np.random.default_rng(0).integers(0, 500, 17_000_001, "<u2").tofile(root / "a.bin")
    lab.store.copy(root, lab.url)
    pipeline = "mesh { stage = 2 }\nparallelism { pipeline over stage }"
    (lab.folder / "tokens.diamond").write_text(
        "model transformer { layers = 2; width = 8; heads = 1; context = 8 }\n"
        'data text { files = "a.bin"; batch = 4 }\n'
        "train { steps = 10_000_000; checkpoint = 20 }\n"
        + (pipeline if engine == "stages" else SITES)
    )
    options = ["--hosts=2", "--patience=100", "--out=run", "--data-root", lab.url]
    options += ["--engine=actors"] * (engine != "mesh")
    process = lab.start("launch", "tokens.diamond", *options)
    while not any(lab.folder.glob("run/checkpoints/step-*")):
        assert process.poll() is None, process.read()
        time.sleep(0.1)
    lab.store.set_faults("away")
    # A process that was taken for hung would not live to say this.
    wait_for_text(process, "125 s late")
    lab.store.set_faults("none")
    wait_for_text(process, "the bucket has answered after 1")
    process.terminate()
    assert "downloading" not in finish(process, 128 + signal.SIGTERM)
