"""`doctor` passes on sound devices, and says what is wrong with others."""

import getpass
import json
import socket
import subprocess
import sys
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import click
import jax
import pytest

from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.plan import MeshAxis, Message
from diamond.compiler.plan.transports import estimate_message_seconds
from diamond.compiler.program.estimation.estimates import describe_device
from diamond.compiler.program.kernel_choices import list_kernels
from diamond.dsl.load import load_text
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.processes import ALONE
from diamond.runtime.base.processes.layout import check_process_count
from diamond.runtime.cli.process import ProcessOptions
from diamond.runtime.devices import keep_precision
from diamond.runtime.tools.doctor import eight_bits, examination, hardware, training
from diamond.runtime.tools.doctor.report import Result, redact
from tests.helpers.launching import environment

DOCTOR = [sys.executable, "-m", "diamond.runtime.cli", "doctor", "--format", "json"]
COLLECTIVES = {
    "psum": "all-reduce",
    "psum_scatter": "reduce-scatter",
    "all_gather": "all-gather",
    "all_to_all": "all-to-all",
    "ppermute": "collective-permute",
}


@pytest.fixture
def examine(call, tmp_path, monkeypatch):
    """Runs some checks in this process, and returns the exit code and their results."""
    monkeypatch.chdir(tmp_path)

    def run(*names, options=("--devices", 2)):
        only = [f"--only={name}" for name in names]
        code, out, _ = call("doctor", "--format", "json", *options, *only)
        report = json.loads(out)
        assert report["passed"] == (code == 0)
        return code, report["checks"]

    return run


def spoil(monkeypatch, name, factor=1.02):
    """Makes a collective's results a little too large on the last device only."""
    collective = getattr(jax.lax, name)

    def spoiled(x, axis_name, *args, **kwargs):
        is_last = jax.lax.axis_index(axis_name) == jax.lax.axis_size(axis_name) - 1
        return jax.tree.map(
            lambda y: jax.numpy.where(is_last, y * factor, y).astype(y.dtype),
            collective(x, axis_name, *args, **kwargs),
        )

    monkeypatch.setattr(jax.lax, name, spoiled)


def list_verdicts(checks):
    return {name: check["verdict"] for name, check in checks.items()}


def test_products_in_eight_bits_are_timed_and_compared(examine, monkeypatch):
    monkeypatch.setattr(eight_bits, "time_probes", lambda *_, **__: ([2.0, 0.5], 1.0))
    # This is stricter than the rounding of `fp8` allows, but not than that of `int8`.
    monkeypatch.setitem(eight_bits.TOLERANCES, "fp8", eight_bits.TOLERANCES["int8"])
    code, checks = examine("int8", "fp8")
    assert (code, checks["int8"]["verdict"]) == (3, "passed")
    assert checks["int8"]["figures"]["ratio"] == 0.25
    assert checks["fp8"]["verdict"] == "wrong"


def test_a_spoiled_collective_fails_the_command(examine, monkeypatch):
    spoil(monkeypatch, "psum")
    code, checks = examine("replicas")
    assert code == 3
    assert list_verdicts(checks) == {"devices": "passed", "replicas": "wrong"}


@pytest.mark.slow
@pytest.mark.parametrize("name", COLLECTIVES)
def test_the_spoiled_kind_of_collective_is_named(examine, monkeypatch, name):
    monkeypatch.setattr(hardware, "_OPERAND_BYTES", (2**10,))
    spoil(monkeypatch, name)
    code, checks = examine("collectives")
    assert code == 3
    detail = checks["collectives over chip"]["detail"]
    assert detail == f"a device got wrong values from {COLLECTIVES[name]}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "name", "factor"),
    [
        ("zero", "all_gather", 1.02),
        ("tensor", "psum", 1.02),
        ("sequence", "ppermute", 1.02),
        ("pipeline", "ppermute", 1.02),
        ("expert", "all_to_all", 1.02),
        ("features", "psum", 1.02),
        ("rows", "all_to_all", 1.02),
        ("delay", "psum", 1.02),
        ("checkpoint", "all_gather", float("nan")),
        ("codec", "all_gather", 1.2),
        ("lora", "psum", 1.2),
        ("mixture", "psum", 1.02),
        ("attention", "all_gather", 1.5),
    ],
)
def test_each_tolerance_lets_a_spoiled_collective_show(
    examine, monkeypatch, check, name, factor
):
    spoil(monkeypatch, name, factor)
    assert examine(check)[1][check]["verdict"] == "wrong"


@pytest.mark.slow
def test_training_goes_on_from_what_the_checkpoint_holds(examine, monkeypatch):
    restore = training.CheckpointStore.restore

    def forget_momentum(*args):
        state = restore(*args)
        return state._replace(optimizer=jax.tree.map(lambda x: 0 * x, state.optimizer))

    monkeypatch.setattr(training.CheckpointStore, "restore", forget_momentum)
    assert examine("checkpoint")[1]["checkpoint"]["verdict"] == "wrong"
    assert not list(Path().iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stages", "rotated", "lora", "mixture"])
def test_one_card_is_tried_with_what_a_site_runs(examine, name):
    code, checks = examine(name, options=("--devices", 1))
    figures = checks[name]["figures"]
    assert code == 0 and figures["error"] < figures["tolerance"] / 5


def test_a_stage_that_gets_spoiled_gradients_is_wrong(examine, monkeypatch):
    def spoil_answer(*arguments):
        sums, answer = backward(*arguments)
        return sums, [1.02 * x for x in answer]

    backward = StageProgram.backward
    monkeypatch.setattr(StageProgram, "backward", spoil_answer)
    assert examine("stages")[1]["stages"]["verdict"] == "wrong"


@pytest.mark.slow
def test_packed_documents_pass_where_they_are_not_skipped(monkeypatch):
    case = training.CASES["documents"]._replace(needs_accelerator=False)
    monkeypatch.setitem(training.CASES, "documents", case)
    with keep_precision(training.QUICK_FLAG):
        result = training.check_training("documents", 1, Path(), ALONE)
    assert "packed documents: in blocks, since CPUs have no fused" in result.detail
    assert result.figures["error"] < result.figures["tolerance"] / 5


@pytest.mark.slow
@pytest.mark.parametrize("name", ["attention", "documents"])
def test_the_checks_of_attention_would_get_an_accelerator_s_kernel(name):
    scheme, _ = load_text(training.write_scheme(training.CASES[name], 2, 2))
    session = training.open_case(name, scheme, 2, ALONE)
    for device, kernel in {"h100": "cudnn", "v5e": "splash"}.items():
        choice, *_ = list_kernels(
            session.plan, session.task, session.step_shapes, describe_device(device)
        )
        assert choice.implementation.name == kernel
        assert choice.case.has_documents == (name == "documents")


def test_a_crash_hides_no_other_check_and_no_secret_is_quoted(call, monkeypatch):
    secrets = ["hf_a1b2c3", socket.gethostname(), getpass.getuser(), str(Path.home())]

    def check(name, *_):
        if name == "zero":
            raise OSError(f"no luck with {' and '.join(secrets)}")
        return Result("passed", "")

    monkeypatch.setenv("HF_TOKEN", secrets[0])
    monkeypatch.setenv("LIBTPU_INIT_ARGS", f"--dump={Path.home()}/dumps")
    monkeypatch.setattr(examination, "check_training", check)
    code, out, err = call("doctor", "--only=zero", "--only=tensor")
    assert code == 3
    lines = [" ".join(line.split()) for line in out.splitlines()]
    reason = "OSError: no luck with <hidden> and <host> and <user> and <path>"
    assert f"zero crashed {reason} (in `check`)" in lines
    assert "tensor passed" in lines
    assert "LIBTPU_INIT_ARGS --dump=<path>" in lines
    assert "checking tensor" in err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("GPU7.lab.org:41:52 [0] NCCL WARN", "<host>:41:52 [0] NCCL WARN"),
        ("process 1 on gpu7-ib failed", "process 1 on <host>-ib failed"),
        ("to [fe80::1c2]:80 or 10.1.2.3:80", "to [<address>]:80 or <address>:80"),
        ("GET https://a:b@store.lab.org/x?sig=1", "GET <url>"),
        ("open '/home/a b/c.npy'", "open '<path>'"),
        ("bad key: second-line", "bad key: <hidden>"),
        ("0123456789abcdefgh", "<hidden>"),
        ("at 0123456789abcdefgh.lab.org:80", "at <hidden>:80"),
        ("no 0123456789abcdefgh/our-study/a.csv", "no <hidden>"),
        ("xla::gpu::Run at 3 GB/s, a.cc:12:3", "xla::gpu::Run at 3 GB/s, a.cc:12:3"),
    ],
)
def test_what_identifies_a_user_is_replaced(monkeypatch, text, expected):
    monkeypatch.setenv("HOME", "/home/a b")
    monkeypatch.setenv("DEPLOY_KEY", "first-line\nsecond-line")
    monkeypatch.setenv("HARMLESS", "0123456789abcdefgh")
    assert redact(text, ["gpu7.lab.org"]) == expected


def test_a_check_that_hangs_ends_the_examination(monkeypatch):
    finishes = iter([True, False])

    def run(action):
        """Finishes the first check at once, and never starts the second."""
        future = Future()
        if next(finishes):
            future.set_result(action())
        return future

    monkeypatch.setattr(examination, "run_in_background", run)
    doctor = examination.Examination(ALONE, NoProgress(), patience=0)
    report = doctor.run(["zero", "tensor"], 2, (), Path())
    assert report.failures == ["zero"]
    assert report.checks["zero"].detail.startswith("no result after 0 s")
    assert "NCCL_P2P_DISABLE=1" in report.checks["zero"].detail
    assert report.checks["tensor"] == Result("skipped", "an earlier check still hangs")


def test_a_check_that_is_named_and_skipped_fails_the_command(examine):
    for name in ("collectives", "tensor"):
        code, checks = examine(name, options=("--devices", 1))
        assert code == 3
        assert set(list_verdicts(checks).values()) == {"passed", "skipped"}
    assert checks["tensor"]["detail"] == "it needs 2 devices"


def test_other_skipped_checks_do_not_fail_it(examine, monkeypatch):
    def check_collectives(mesh, axis, _):
        link = {"bits_per_second": 1, "latency_seconds": 1}
        return Result("passed" if axis == "chip" else "skipped", "", link)

    monkeypatch.setattr(hardware, "check_collectives", check_collectives)
    assert examine("collectives")[0] == 0
    monkeypatch.setattr(examination, "CHECKS", ("tensor",))
    code, checks = examine(options=("--devices", 1))
    assert (code, checks["tensor"]["verdict"]) == (0, "skipped")


@pytest.mark.parametrize("probe", ["has_gpu", "count_tpu_chips"])
def test_an_accelerator_that_jax_does_not_use_fails_it(examine, monkeypatch, probe):
    monkeypatch.setattr(hardware, probe, lambda: 1)
    monkeypatch.setattr(examination, "check_training", lambda *_: Result("passed", ""))
    code, checks = examine("zero")
    assert code == 3
    assert list_verdicts(checks) == {"devices": "wrong", "zero": "passed"}
    assert "the accelerators are unused" in checks["devices"]["detail"]


def test_cudnn_for_two_versions_of_cuda_fails_it(monkeypatch):
    installed = {"nvidia-cudnn-cu13": "9.24"}
    monkeypatch.setattr(
        "diamond.runtime.base.system.libraries.find_version", installed.get
    )
    assert hardware.describe_devices(jax.devices(), ALONE).verdict == "passed"
    installed["nvidia-cudnn-cu12"] = "9.29"
    result = hardware.describe_devices(jax.devices(), ALONE)
    assert result.verdict == "wrong" and "a new environment" in result.detail


def test_a_card_without_a_name_is_described_for_a_list():
    device = "gpu(memory = 9.6 GiB, tflops = 60.0, bandwidth = 760 GB/s)"
    text = f"train {{ precision = bf16 }}; hardware {{ device = {device} }}"
    assert hardware.format_gpu(find_machine(load_text(text)[0])) == device


def test_a_product_with_one_wrong_value_on_any_device_fails_it(examine, monkeypatch):
    machine = SimpleNamespace(product_flops=1e9)
    monkeypatch.setattr(hardware, "measure_accelerator", lambda *_, **__: machine)
    assert examine("product")[0] == 0

    def matmul(x, y):
        return (x @ y).at[7, 9].add(int(x.devices() == {jax.devices()[1]}))

    monkeypatch.setattr(jax.numpy, "matmul", matmul)
    code, checks = examine("product")
    assert code == 3
    assert checks["product"]["detail"] == "the product has wrong values on device 1"


def test_missing_devices_are_reported_with_the_versions(call):
    code, out, _ = call("doctor", "--devices", 99)
    assert code == 3
    assert jax.__version__ in out
    assert "needs 99 devices" in out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_devices", "num_processes"), [(3, 1), (8, 8), (6, 2), (64, 8), (24, 3), (7, 7)]
)
def test_the_schemes_suit_any_number_of_devices(num_devices, num_processes):
    for name, case in training.CASES.items():
        k = training.choose_part_size(case, num_devices, num_processes)
        if not case.has_stages and (name != "features" or k == 2):
            scheme, _ = load_text(training.write_scheme(case, num_devices, k))
            check_process_count(scheme.mesh, num_processes)


@pytest.mark.slow
def test_the_links_are_named_after_the_axes_of_a_scheme(call, scheme, monkeypatch):
    monkeypatch.setattr(hardware, "_OPERAND_BYTES", (2**10,))
    code, out, _ = call("doctor", scheme, "--only", "collectives")
    assert code == 0
    scheme.write_text(scheme.read_text() + out[out.index("hardware {") :])
    assert call("check", scheme)[0] == 0
    links = load_text(scheme.read_text())[0].hardware
    assert [link.axis for link in links] == ["site", "host"]


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--devices=1", "--devices=3", "--hosts=2"])
def test_sound_devices_pass(call, tmp_path, options):
    done = subprocess.run(
        [*DOCTOR, options], capture_output=True, cwd=tmp_path, env=environment()
    )
    assert done.returncode == 0, done.stderr.decode()
    assert not list(tmp_path.iterdir())
    report = json.loads(done.stdout)
    checks = report["checks"]
    assert checks.keys() > training.CASES.keys()
    skipped = {name for name, x in checks.items() if x["verdict"] == "skipped"}
    may_skip = {"documents"}
    if options != "--hosts=2":
        may_skip |= {"collectives over host", "features"}
    if options == "--devices=1":
        may_skip |= checks.keys() - {"product", "replicas", "attention", "checkpoint"}
        may_skip -= {"stages", "rotated", "lora", "mixture"}
    assert skipped <= may_skip
    # Rounding must stay far below each tolerance, or others would fail by chance.
    for figures in (
        checks[name]["figures"] for name in training.CASES.keys() - skipped
    ):
        assert figures["error"] < figures["tolerance"] / 5
    replicas = "replicas over host { }; replicas over chip { }"
    (tmp_path / "a.diamond").write_text(f"{report['hardware']}\n{replicas}")
    assert call("check", tmp_path / "a.diamond")[0] == 0


FAULTS = """
import os, threading
from diamond.runtime.tools.doctor import examination
check_training = examination.check_training

def check(name, *args):
    if os.environ["SLURM_PROCID"] == "1" and name == "replicas":
        raise MemoryError("only here")
    if os.environ["SLURM_PROCID"] == "1" and name == "codec":
        threading.Event().wait()
    return check_training(name, *args)

examination.check_training = check
"""


@pytest.mark.slow
def test_slurm_s_tasks_report_a_crash_and_a_hang_of_one_of_them(tmp_path):
    (tmp_path / "faults.py").write_text(FAULTS)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
    command = [*DOCTOR, "--plugin=faults.py", "--patience=60", "--interface=lo"]
    command += [f"--only={x}" for x in ("replicas", "features", "codec", "delay")]
    job = {"JOB_ID": "1", "STEP_NODELIST": "localhost", "NTASKS": "2"}
    tasks = [
        subprocess.Popen(
            [*command, "--coordinator", address],
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            env=environment()
            | {f"SLURM_{k}": v for k, v in (job | {"PROCID": i, "LOCALID": i}).items()},
        )
        for i in "01"
    ]
    outputs = [task.communicate(timeout=900)[0] for task in tasks]
    assert [task.returncode for task in tasks] == [3, 3]
    assert not outputs[1]
    checks = json.loads(outputs[0])["checks"]
    verdicts = ["passed", "crashed", "passed", "hung", "skipped"]
    assert list(list_verdicts(checks).values()) == verdicts
    assert checks["replicas"]["detail"].startswith("process 1: MemoryError: only here")


@pytest.mark.slow
def test_a_lone_process_exits_although_a_check_hangs(tmp_path):
    (tmp_path / "faults.py").write_text(FAULTS)
    done = subprocess.run(
        [*DOCTOR, "--plugin=faults.py", "--patience=10", "--only=codec"],
        capture_output=True,
        cwd=tmp_path,
        env=environment() | {"SLURM_PROCID": "1"},
        timeout=600,
    )
    assert done.returncode == 3
    assert json.loads(done.stdout)["checks"]["codec"]["verdict"] == "hung"


def test_a_check_is_named_before_it_can_kill_the_process(call, monkeypatch):
    def die(*_):
        raise click.exceptions.Exit(134)

    check = examination.Examination._attempt
    attempts = iter([check, die])
    monkeypatch.setattr(
        examination.Examination, "_attempt", lambda *args: next(attempts)(*args)
    )
    _, out, _ = call("doctor", "--only=zero")
    assert jax.__version__ in out
    assert out.splitlines()[-2].split()[:2] == ["devices", "passed"]
    assert out.splitlines()[-1].split() == ["zero"]


def test_the_mesh_of_a_scheme_is_tested_before_it_is_planned(examine, tmp_path):
    (tmp_path / "a.diamond").write_text(
        "model mlp { }; data digits { }; mesh { site = 2 }\n"
        "replicas over site { compression = auto }"
    )
    code, checks = examine("product", options=["a.diamond"])
    assert code == 0 and "2 x cpu" in json.dumps(checks)


def test_progress_stays_out_of_a_file_that_also_has_the_report(call, monkeypatch):
    # Joining other processes leads descriptor 2 to a log of the native libraries.
    joined = []
    monkeypatch.setattr(ProcessOptions, "join", lambda *_: joined.append(1) or ALONE)
    monkeypatch.setattr("os.path.sameopenfile", lambda *_: not joined)
    monkeypatch.setattr("diamond.runtime.base.console.progress_bar.open_progress", None)
    code, out, _ = call("doctor", "--only", "product")
    assert code == 0 and joined and "passed" in out


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize(("bandwidth", "elements"), [(1e7, 2**15), (5e8, 2**21)])
def test_a_link_is_found_again_from_its_times(size, bandwidth, elements):
    axis = MeshAxis("axis", size, bandwidth=bandwidth, latency=0.01)
    long, short = (
        estimate_message_seconds(Message("all-reduce", "f32", count), axis, "gloo")
        for count in (elements, 0)
    )
    link = hardware.fit_link(size, elements, long, short, "gloo")
    assert [*link.values()] == pytest.approx([bandwidth, 0.01], rel=1e-3)


def test_a_disturbed_latency_leaves_the_bandwidth_finite():
    assert hardware.fit_link(2, 2**22, 0.03, 0.01, "gloo")["bits_per_second"] < 1e11
