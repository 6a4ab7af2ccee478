import os
import subprocess
import sys
from types import SimpleNamespace

import jax
import pytest

from diamond.runtime import devices
from diamond.runtime.failures import PeerLostError, SetupError

PREPARE = """
import sys
from diamond.runtime.devices import prepare_devices
from diamond.runtime.failures import SetupError
try:
    print(len(prepare_devices(int(sys.argv[1]), precision=sys.argv[2])))
except SetupError as problem:
    print(problem)
import jax.numpy as jnp
print(jnp.zeros(()).dtype)
"""
ALONE = """
from diamond.runtime.devices import prepare_devices
prepare_devices(1)
import jax
print(jax.config.read("jax_cuda_visible_devices"))
"""


@pytest.fixture(autouse=True)
def keep_precision():
    """Undoes what a pretended accelerator sets for the whole process."""
    yield
    jax.config.update("jax_default_matmul_precision", None)


def prepared(number, precision="fp32", flags=""):
    environment = {**os.environ, "XLA_FLAGS": flags}
    command = [sys.executable, "-c", PREPARE, str(number), precision]
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, check=True
    )
    return done.stdout.splitlines()


def test_virtual_devices_are_made_and_fp64_is_switched_on():
    assert prepared(3, "fp64", "--xla_dump_to=") == ["3", "float64"]


def test_a_number_that_the_user_has_set_stays():
    message, dtype = prepared(4, flags=f"{devices.DEVICE_COUNT_FLAG}=2")
    assert message.startswith("the mesh needs 4 devices, this machine has 2 (cpu)")
    assert f"set {devices.DEVICE_COUNT_FLAG}=4" in message
    assert dtype == "float32"


def test_a_process_by_itself_keeps_to_its_own_gpus():
    environment = {**os.environ, "JAX_LOCAL_DEVICE_IDS": "2,3"}
    command = [sys.executable, "-c", ALONE]
    assert subprocess.check_output(command, env=environment, text=True) == "2,3\n"


def test_a_platform_that_is_not_there_is_no_bug_of_ours():
    environment = {**os.environ, "JAX_PLATFORMS": "cuda"}
    code = PREPARE.partition("import jax")[0]
    done = subprocess.run(
        [sys.executable, "-c", code, "1", "fp32"],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.startswith("JAX found no device (JAX_PLATFORMS=cuda)")


def test_fewer_than_there_are_may_be_used():
    assert devices.prepare_devices(2) == jax.devices()[:2]


def test_devices_that_come_too_late_are_refused():
    with pytest.raises(SetupError, match="needs 99 devices") as error:
        devices.prepare_devices(99)
    assert error.value.exit_code == 2


@pytest.mark.parametrize(("mine", "failure"), [(0, PeerLostError), (1, SetupError)])
def test_the_process_that_has_too_few_is_the_one_to_blame(monkeypatch, mine, failure):
    ranks = [0, 0, 1]
    found = [SimpleNamespace(process_index=i, platform="gpu") for i in ranks]
    monkeypatch.setattr(jax, "devices", lambda backend=None: found)
    monkeypatch.setattr(jax, "process_index", lambda backend=None: mine)
    with pytest.raises(failure, match="needs 2"):
        devices.prepare_devices(4, num_processes=2)


def on_second_host_of_a_pod(monkeypatch):
    pod = [SimpleNamespace(process_index=i // 4, platform="tpu") for i in range(8)]
    monkeypatch.setattr(jax, "devices", lambda backend=None: pod)
    monkeypatch.setattr(jax, "process_index", lambda backend=None: 1)
    return pod


def test_a_lone_process_on_a_pod_has_its_own_chips(monkeypatch):
    pod = on_second_host_of_a_pod(monkeypatch)
    assert devices.prepare_devices(4) == pod[4:]
    with pytest.raises(SetupError, match="start the run on every host"):
        devices.prepare_devices(8)
    with pytest.raises(SetupError, match="one process on each host"):
        devices.prepare_devices(8, num_processes=4)


def lower_a_product():
    x = jax.ShapeDtypeStruct((4, 4), "float32")
    traced = jax.jit(lambda x: x @ x).trace(x)
    return traced.lower(lowering_platforms=("tpu",)).as_text()


@pytest.mark.parametrize(
    ("precision", "own_choice", "expected"),
    [("fp32", None, "HIGHEST"), ("bf16", None, "DEFAULT"), ("fp32", "high", "HIGH")],
)
def test_fp32_is_fp32_on_an_accelerator(monkeypatch, precision, own_choice, expected):
    on_second_host_of_a_pod(monkeypatch)
    jax.config.update("jax_default_matmul_precision", own_choice)
    devices.prepare_devices(4, precision=precision)
    monkeypatch.undo()
    assert f"precision = [{expected}, {expected}]" in lower_a_product()


def test_a_machine_with_too_few_gpus_is_told_of_virtual_devices():
    text = devices._describe_shortage(8, 1, "gpu")
    assert text == (
        "the mesh needs 8 devices, this machine has 1 (gpu);"
        " JAX_PLATFORMS=cpu trains on virtual CPU devices instead"
    )


@pytest.mark.parametrize(
    ("platforms", "has_plugin", "has_gpu", "on_cpu", "is_kept"),
    [
        (None, True, True, False, False),
        (None, True, True, True, True),
        ("cpu", True, True, False, True),
        (None, True, False, False, True),
        (None, False, True, False, True),
    ],
)
def test_one_heap_serves_only_steps_on_the_cpu(
    monkeypatch, platforms, has_plugin, has_gpu, on_cpu, is_kept
):
    events, found = [], jax.devices()
    monkeypatch.setattr(devices, "keep_memory", lambda: events.append("kept"))
    monkeypatch.setattr(jax, "devices", lambda _: events.append("started") or found)
    monkeypatch.setattr("importlib.util.find_spec", lambda _: has_plugin or None)
    monkeypatch.setattr(
        "jax._src.hardware_utils.has_visible_nvidia_gpu", lambda: has_gpu
    )
    before = jax.config.values["jax_platforms"]
    jax.config.update("jax_platforms", platforms)
    try:
        devices.prepare_devices(1, on_cpu=on_cpu)
    finally:
        jax.config.update("jax_platforms", before)
    assert events == ["kept"] * is_kept + ["started"]


def test_a_gpu_that_is_asked_for_must_be_there(monkeypatch):
    jax.devices()  # As without a GPU, JAX has started on the CPU alone.
    values = jax.config.values | {"jax_platforms": "cuda,cpu"}
    monkeypatch.setattr(type(jax.config), "values", values)
    with pytest.raises(SetupError, match=r"no GPU \(JAX_PLATFORMS=cuda,cpu\)"):
        devices.prepare_devices(1)
    assert devices.prepare_devices(1, on_cpu=True)
