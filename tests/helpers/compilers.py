"""Certifies schemes with XLA's compilers for GPUs and TPUs, many in one process.

    python -m tests.helpers.compilers DEVICE CASE...

A case is an example (`examples/zero.diamond`), a drawn scheme (`drawn/7`), `deep`, or a
step with a fault (`fault/extra sum`). Each gets a line of JSON. Tests call `certify`,
since the compilers change settings of the whole process.
"""

import json
import math
import os
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import diamond
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.plan import MeshAxis, Message, Plan
from diamond.compiler.plan.messages import StrategyTraffic
from diamond.compiler.program.build import build_program
from diamond.compiler.program.certificate import certify as certificates
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.hardware import ACCELERATORS
from diamond.runtime.base.targets import describe_devices
from diamond.runtime.failures import is_out_of_memory
from tests.helpers import products
from tests.helpers.schemes import examples_of, task_of, tiny_batch, wide_task_of

CHECKOUT = Path(__file__).parents[2]
# Not among the environment's packages, or JAX would load them in every test.
COMPILERS = Path(sys.prefix, "compilers")
NUM_DRAWN = 50
# Blocks in a loop, with the collectives of two strategies inside it.
DEEP = """
model transformer { layers = 16; width = 32; heads = 2; context = 16 }
data text { batch = 8 }
train { remat = block }
mesh { host = 4; chip = 2 }
parallelism { zero(stage = 3) over host; tensor over chip }
"""
SHARD = 24  # No multiple of a TPU's tiles, so its compiler rewrites the collectives.
FAULTY_PLAN = Plan(
    "faulty",
    1,
    8,
    "fp32",
    axes=(MeshAxis("chip", 4),),
    traffic=(
        StrategyTraffic(
            "chip.shards",
            "chip",
            (
                Message("all-gather", "f32", SHARD),
                Message("reduce-scatter", "f32", 8 * SHARD),
            ),
        ),
        StrategyTraffic("chip.sums", "chip", (Message("all-reduce", "f32", 7),)),
        StrategyTraffic("chip.norms", "chip", (Message("all-reduce", "f32", 3),)),
        StrategyTraffic("chip.codes", "chip", (Message("all-gather", "s8", SHARD),)),
    ),
)
# Each fault, and the exchange that the certificate must blame for it.
FAULTS = {
    "extra sum": "no exchange",
    "extra gather": "chip.shards",
    "missing sum": "chip.norms",
    "missing gather": "chip.shards",
    "wider type": "chip.codes",
    "longer sum": "chip.sums",
    "longer gather": "chip.shards",
}


def list_schemes(device: str) -> list[str]:
    """Returns the cases of all examples, of `DEEP`, and of the drawn schemes."""
    examples = sorted(path.name for path in CHECKOUT.glob("examples/*.diamond"))
    drawn = [
        f"drawn/{index}"
        for index, scheme in enumerate(products.drawn(2 * NUM_DRAWN))
        # A slice of TPUs has a power of two of chips.
        if ACCELERATORS[device].platform != "tpu"
        or all(axis.size.bit_count() == 1 for axis in scheme.mesh)
    ]
    assert len(drawn) >= NUM_DRAWN
    return [*(f"examples/{name}" for name in examples), "deep", *drawn[:NUM_DRAWN]]


def certify(device: str, cases: Sequence[str]) -> dict[str, str]:
    """Returns the certificate or the error of each case, from another process."""
    command = [sys.executable, "-m", __name__, device, *cases]
    lines = run_with_compilers(command, device).splitlines()
    return dict(map(json.loads, lines))


def run_with_compilers(command: Sequence[str], device: str) -> str:
    """Returns the output of a command that has a device's compiler and no network."""
    env = dict(os.environ)
    if device != "cpu":
        package = "libtpu" if device == "v5e" else "jax_plugins"
        if not (COMPILERS / package).is_dir():
            pytest.skip("needs XLA's compilers, which `make compilers` installs")
        # libtpu can ask a cloud's metadata server, so it gets no network at all.
        isolate = ["unshare", "--net", "--map-root-user"]
        if subprocess.run([*isolate, "true"], capture_output=True).returncode:
            pytest.skip("needs namespaces: `unshare --net` is refused")
        command = [*isolate, *command]
        env["PYTHONPATH"] = os.pathsep.join([str(CHECKOUT), str(COMPILERS)])
        env["TPU_SKIP_MDS_QUERY"] = "1"
        # Compile as for a user, without the flags that make the tests cheaper.
        env = {k: v for k, v in env.items() if not k.startswith(("XLA_", "JAX_"))}
    env["JAX_PLATFORMS"] = "cpu"
    done = subprocess.run(
        command, cwd=CHECKOUT, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def list_devices(device: str, num_devices: int) -> list[jax.Device]:
    if device == "cpu":
        return jax.devices()[:num_devices]
    return describe_devices(device, num_devices)


def build_case(device: str, case: str) -> diamond.Program:
    if case.startswith("drawn/"):
        scheme = products.drawn(2 * NUM_DRAWN)[int(case.removeprefix("drawn/"))]
    elif case == "deep":
        scheme, _ = load_text(DEEP)
    else:
        scheme = diamond.load(case)
    devices = list_devices(device, math.prod(axis.size for axis in scheme.mesh))
    if scheme.model is not None:
        return diamond.compile(scheme, devices=devices, root=CHECKOUT / "examples")
    task = (wide_task_of if products.has_onebit(scheme) else task_of)(scheme)
    batch = tiny_batch(0, examples_of(scheme))
    shapes = {k: jax.ShapeDtypeStruct(v.shape, v.dtype) for k, v in batch.items()}
    return build_program(scheme, task, shapes, devices)


def step_with_fault(fault: str, x: jax.Array) -> list[jax.Array]:
    """Sends what `FAULTY_PLAN` says, except for one of `FAULTS`."""
    gather = partial(jax.lax.all_gather, axis_name="chip", tiled=True)
    results = []
    with jax.named_scope("diamond:chip.shards"):
        if fault != "missing gather":
            results.append(gather(x[: SHARD + (fault == "longer gather")]))
        if fault == "extra gather":
            results.append(gather(jnp.cos(x[:SHARD])))
        results.append(jax.lax.psum_scatter(jnp.sin(x), "chip", tiled=True))
    with jax.named_scope("diamond:chip.sums"):
        results.append(jax.lax.psum(x[: 7 + (fault == "longer sum")], "chip"))
    with jax.named_scope("diamond:chip.norms"):
        if fault != "missing sum":
            results.append(jax.lax.psum(x[-3:] ** 2, "chip"))
    with jax.named_scope("diamond:chip.codes"):
        dtype = jnp.int32 if fault == "wider type" else jnp.int8
        results.append(gather(x[:SHARD].astype(dtype)))
    if fault == "extra sum":
        results.append(jax.lax.psum(jnp.exp(x[:1]), "chip"))
    return results


def compile_fault(device: str, fault: str) -> jax.stages.Compiled:
    mesh = Mesh(np.array(list_devices(device, 4)), ("chip",))
    spec = PartitionSpec("chip")
    step = jax.shard_map(
        partial(step_with_fault, fault), mesh=mesh, in_specs=spec, out_specs=spec
    )
    sharding = NamedSharding(mesh, spec)
    x = jax.ShapeDtypeStruct((4 * 8 * SHARD,), jnp.float32, sharding=sharding)
    return compile_traced(jax.jit(step).trace(x), mesh)


def count_padded_bytes(device: str, padding: int) -> int | None:
    """Returns the memory of a loop's gradient beside an idle array, or None if refused.

    Args:
        device: A kind of TPU, whose compiler refuses what does not fit.
        padding: Bytes of the idle array, in whole MiB.
    """
    block = jax.checkpoint(lambda x, w: (jnp.tanh(jnp.tanh(x @ w) @ w.T), None))
    gradient = jax.grad(lambda w, x: jax.lax.scan(block, x, w)[0].sum())
    step = jax.jit(lambda w, x, idle: (w - gradient(w, x), idle), donate_argnums=(0, 2))
    sharding = jax.sharding.make_single_device_sharding(describe_devices(device, 1)[0])
    shapes = (32, 4096, 4096), (8192, 4096), (padding // 2**20, 2**18)
    arrays = [jax.ShapeDtypeStruct(s, jnp.float32, sharding=sharding) for s in shapes]
    try:
        sizes = step.lower(*arrays).compile().memory_analysis()
    except jax.errors.JaxRuntimeError as error:
        if is_out_of_memory(error):
            return None
        raise
    temporaries = certificates.count_temporary_bytes(sizes, "tpu")
    return int(sizes.argument_size_in_bytes + temporaries)


def fill_device(device: str) -> None:
    """Prints the memory of a step padded to just below the device's, and above it."""
    needed = count_padded_bytes(device, 2**30)
    assert needed is not None
    room = ACCELERATORS[device].memory - needed + 2**30
    print(json.dumps([count_padded_bytes(device, room + n) for n in (-(2**28), 2**30)]))


def certify_case(device: str, case: str) -> diamond.Certificate:
    if not case.startswith("fault/"):
        return build_case(device, case).certify()
    step = compile_fault(device, case.removeprefix("fault/"))
    platform = list_devices(device, 1)[0].platform
    return certificates.certify(FAULTY_PLAN, {frozenset(): [step]}, platform)


def main(device: str, *cases: str) -> None:
    for case in cases:
        try:
            verdict = str(certify_case(device, case))
        except diamond.CertificateError as error:
            verdict = f"refused: {error}"
        print(json.dumps([case, verdict]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
