"""Names of jax that move between the versions we accept: 0.10.2 up to 0.12."""

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
from jax.extend import core
from jax.interpreters.partial_eval import dce_jaxpr as dce_jaxpr
from jax.sharding import AbstractMesh, AxisType, Mesh

# With jax 0.12 the two are one class, and the second name is on its way out.
JAXPR_TYPES: tuple[type, ...] = (core.Jaxpr, getattr(core, "ClosedJaxpr", core.Jaxpr))
LATENCY_HIDING: dict[str, Any] = {"xla_gpu_enable_latency_hiding_scheduler": True}


def make_mesh(
    sizes: tuple[int, ...], names: tuple[str, ...], devices: list[jax.Device]
) -> Mesh:
    """Returns a mesh whose axes are Auto, whatever jax's default is."""
    return jax.make_mesh(
        sizes, names, axis_types=(AxisType.Auto,) * len(names), devices=devices
    )


def make_abstract_mesh(axes: dict[str, int]) -> AbstractMesh:
    """Returns a mesh of axes without devices, to trace with."""
    kinds = (AxisType.Auto,) * len(axes)
    return AbstractMesh(tuple(axes.values()), tuple(axes), axis_types=kinds)


def inner_jaxprs(equation: core.JaxprEqn) -> Iterator[core.Jaxpr]:
    """Yields the jaxprs that an equation runs, but not its differentiation rules."""
    for value in equation.params.values():
        for item in value if isinstance(value, tuple | list) else (value,):
            if isinstance(item, JAXPR_TYPES):
                jaxpr: Any = item
                yield getattr(jaxpr, "jaxpr", jaxpr)


def run_jaxpr(jaxpr: core.Jaxpr, arguments: Sequence[Any]) -> Sequence[Any]:
    """Runs a jaxpr without constants, on whatever mesh there is now.

    That of `jax.extend.core` would go back to the mesh on which it was traced.
    """
    values = dict(zip(jaxpr.invars, arguments, strict=True))

    def read(atom: Any) -> Any:
        return atom.val if isinstance(atom, core.Literal) else values[atom]

    for equation in jaxpr.eqns:
        params = equation.primitive.get_bind_params(equation.params)
        results = equation.primitive.bind(*map(read, equation.invars), **params)
        if not equation.primitive.multiple_results:
            results = [results]
        values.update(zip(equation.outvars, results, strict=True))
    return [read(atom) for atom in jaxpr.outvars]


def scan_counts(params: Mapping[str, Any]) -> tuple[int, int]:
    """Returns how many constants a traced `scan` reads, and how much it carries.

    jax 0.12 has trees of both in place of the two numbers.
    """
    if "ft_in" not in params:
        return params["num_consts"], params["num_carry"]
    constants, carried, _ = (len(part) for part in params["ft_in"].unpack())
    return constants, carried


def compiler_options() -> dict[str, Any]:
    """Returns what XLA is told when a step is compiled.

    With jax 0.10.2 XLA's CPU backend drops the barriers that keep what is computed
    again apart from what was computed before, finds the two equal and keeps the first:
    gathers and activations would stay in memory (seen in compiled HLO; not with 0.12).
    The loop over the microbatches of a tiny model is kept where it is: hoisted, with a
    barrier in it, it ends the process.
    On GPUs the scheduler is told to start collectives early and await them late, which
    it does not do by itself.
    """
    if jax.default_backend() == "cpu":
        passes = "cse_barrier_expander,small-while-loop-hoisting"
        return {"xla_disable_hlo_passes": passes}
    if jax.default_backend() == "gpu":
        return LATENCY_HIDING
    return {}


def find_processes(
    coordinator: str | None, number: int | None, rank: int | None, timeout: int
) -> tuple[str, int, int]:
    """Returns where several processes meet, how many there are, and which this one is.

    What is not given is found as `jax.distributed.initialize` would find it.
    """
    from jax._src import clusters

    address, number, rank, _ = clusters.ClusterEnv.auto_detect_unset_distributed_params(
        coordinator or os.environ.get("JAX_COORDINATOR_ADDRESS"),
        number,
        rank,
        [],  # which devices each has is left to jax
        None,
        timeout,
    )
    if address is None or number is None or rank is None:
        raise ValueError("jax does not find them")
    return address, number, rank


def coordination_client() -> Any:
    """Returns what talks to the coordinator of several processes.

    Raises:
        RuntimeError: If there is one process.
    """
    from jax._src import distributed

    if distributed.global_state.client is None:
        raise RuntimeError("jax.distributed is not initialized")
    return distributed.global_state.client


def process_index_and_count() -> tuple[int, int]:
    """Returns which process this is and how many there are, touching no device."""
    from jax._src import distributed

    state = distributed.global_state
    return state.process_id, state.num_processes


def bind_cpu_collectives(interface: str) -> None:
    """Makes the CPU backend's gloo talk over a network interface.

    Has to come between `jax.distributed.initialize` and the first use of a device.
    gloo takes the interface that the host's own name resolves to, or one by its name.
    JAX has no setting for the latter: the CPU client is made here as JAX makes it, but
    for the name.
    """
    from jax._src import xla_bridge
    from jax._src.lib import _jax  # type: ignore[attr-defined]
    from jax.extend import backend

    def client() -> Any:
        gloo = _jax.make_gloo_tcp_collectives(
            distributed_client=coordination_client(), interface=interface
        )
        return xla_bridge.make_cpu_client(collectives=gloo)

    backend.register_backend_factory("cpu", client, priority=0, fail_quietly=False)


def varying_axes(array: Any) -> frozenset[str]:
    """Returns the axes over which `shard_map` knows an array to vary (`check_vma`)."""
    return frozenset(jax.typeof(array).manual_axis_type.varying)
