"""Finds the other processes of a run, from options or the scheduler's environment.

JAX itself detects the addresses under SLURM, Open MPI and Kubernetes. This module only
recognizes these schedulers, so that a single process does not try to join others. It
does not import jax, which is only allowed after the cluster is known.
"""

import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass

from diamond.runtime.failures import SetupError

SLURM = (
    "SLURM_JOB_ID",
    "SLURM_STEP_NODELIST",
    "SLURM_NTASKS",
    "SLURM_PROCID",
    "SLURM_LOCALID",
)
OPEN_MPI = ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK")
# Set by mpirun up to Open MPI 4; jax uses it to find the first process.
OPEN_MPI_ADDRESS = "OMPI_MCA_orte_hnp_uri"
KUBERNETES = ("KUBERNETES_SERVICE_HOST", "JOB_COMPLETION_INDEX")
JAX_ADDRESS = "JAX_COORDINATOR_ADDRESS"


@dataclass(frozen=True, slots=True)
class Cluster:
    """The processes of a run, and the index of this one; None for jax to detect.

    Attributes:
        detected_by: `options`, `SLURM`, `Open MPI` or `Kubernetes`.
        coordinator: `HOST:PORT` where process 0 listens.
        num_processes: The number of processes.
        process_id: The number of this process, from 0.
    """

    detected_by: str
    coordinator: str | None = None
    num_processes: int | None = None
    process_id: int | None = None


def find_cluster(
    coordinator: str | None,
    num_processes: int | None,
    process_id: int | None,
    environment: Mapping[str, str],
) -> Cluster | None:
    """Returns the cluster that this process belongs to, or None if it is alone.

    Args:
        coordinator: The option `--coordinator`, or None.
        num_processes: The option `--num-processes`, or None; 1 overrides the
            environment.
        process_id: The option `--process-id`, or None.
        environment: The environment variables.

    Raises:
        SetupError: If the options or the variables are incomplete.

    Example:
        >>> find_cluster(None, None, None, {})
        >>> find_cluster("10.0.0.1:9000", 2, 1, {}).detected_by
        'options'
    """
    if num_processes == 1:
        return None
    if num_processes is None and process_id is None:
        cluster = _detect_cluster(environment, coordinator)
        if cluster is not None or coordinator is None:
            return cluster
    if coordinator is None or num_processes is None or process_id is None:
        raise SetupError(
            "several processes need all of --coordinator HOST:PORT, --num-processes N "
            "and --process-id I"
        )
    _check_address(coordinator)
    if process_id >= num_processes:
        raise SetupError(
            f"--process-id {process_id} of --num-processes {num_processes}: the last "
            f"id is {num_processes - 1}"
        )
    return Cluster("options", coordinator, num_processes, process_id)


def _check_address(address: str) -> None:
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit() or not 0 < int(port) < 2**16:
        raise SetupError(
            f"--coordinator {address} is not of the form HOST:PORT, such as "
            "10.0.0.1:9000"
        )


def _detect_cluster(
    environment: Mapping[str, str], coordinator: str | None
) -> Cluster | None:
    """Recognizes the clusters that jax detects, in the same order as jax."""
    if coordinator is not None:
        _check_address(coordinator)
    if all(name in environment for name in OPEN_MPI):
        size, rank = (int(environment[name]) for name in OPEN_MPI)
        if size > 1:
            if OPEN_MPI_ADDRESS in environment:
                return Cluster("Open MPI", coordinator)
            address = coordinator or environment.get(JAX_ADDRESS)
            if address is None:
                raise SetupError(
                    "this mpirun does not provide the address of the first process "
                    "(Open MPI 5 no longer does): add --coordinator HOST:PORT, with a "
                    "free port on its host"
                )
            return Cluster("Open MPI", address, size, rank)
    if all(name in environment for name in SLURM):
        has_others = int(environment["SLURM_NTASKS"]) > 1
        return Cluster("SLURM", coordinator) if has_others else None
    if all(name in environment for name in KUBERNETES):
        if importlib.util.find_spec("kubernetes") is None:
            raise SetupError(
                "this is a pod of an indexed job: install jax[k8s], so that jax can "
                "find the others, or add --coordinator, --num-processes and "
                "--process-id (--num-processes 1 if each pod is a separate run)"
            )
        return Cluster("Kubernetes", coordinator)
    return None
