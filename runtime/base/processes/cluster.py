"""Determines whether this process is part of a multi-process run.

The answer comes from command-line options, or from environment variables set by SLURM,
Open MPI or Kubernetes. JAX can discover addresses under these schedulers and on TPU
pods, so this module mostly just recognizes them, which keeps a lone process from
waiting for peers. `join.join_cluster` consumes its result.
"""

import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass

from diamond.runtime.devices import has_tpu_runtime
from diamond.runtime.failures import SetupError

# A scheduler is recognized only if all of its variables are set.
SLURM_VARIABLES = (
    "SLURM_JOB_ID",
    "SLURM_STEP_NODELIST",
    "SLURM_NTASKS",
    "SLURM_PROCID",
    "SLURM_LOCALID",
)
SLURM_STEP_COUNT = "SLURM_STEP_NUM_TASKS"
OPEN_MPI_VARIABLES = ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK")
# Set by mpirun up to Open MPI 4; jax uses it to find the first process.
OPEN_MPI_ADDRESS_VARIABLE = "OMPI_MCA_orte_hnp_uri"
KUBERNETES_VARIABLES = ("KUBERNETES_SERVICE_HOST", "JOB_COMPLETION_INDEX")
JAX_ADDRESS_VARIABLE = "JAX_COORDINATOR_ADDRESS"


@dataclass(frozen=True, slots=True)
class Cluster:
    """Arguments for `jax.distributed.initialize`. JAX auto-detects any that are None.

    Attributes:
        detected_by: Source of the values, for error messages: `"options"`, `"SLURM"`,
            `"Open MPI"`, `"the TPU pod"` or `"Kubernetes"`.
        coordinator: `HOST:PORT` on which rank 0 listens.
        num_processes: Total number of processes.
        process_id: Rank of this process, in `range(num_processes)`.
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
    """Returns the cluster that this process should join, or None to run alone.

    Args:
        coordinator: Value of `--coordinator`, if given.
        num_processes: Value of `--num-processes`, if given. A value of 1 forces a
            single-process run even under a scheduler.
        process_id: Value of `--process-id`, if given.
        environment: Environment variables, usually `os.environ`.

    Raises:
        SetupError: If the options or variables are incomplete or inconsistent.

    Example:
        >>> find_cluster(None, None, None, {})
        >>> find_cluster("10.0.0.1:9000", 2, 1, {}).detected_by
        'options'
    """
    if num_processes == 1:
        return None
    if coordinator is not None:
        # Split at the last colon, since IPv6 hosts contain colons too.
        host, _, port = coordinator.rpartition(":")
        if not host or not port.isdigit() or not 0 < int(port) < 2**16:
            raise SetupError(
                f"--coordinator {coordinator} is not of the form HOST:PORT, such as "
                "10.0.0.1:9000"
            )
    if num_processes is None and process_id is None:
        cluster = _detect_cluster(environment, coordinator)
        # `--coordinator` alone is only valid if a scheduler supplies the ranks.
        if cluster is not None or coordinator is None:
            return cluster
    if coordinator is None or num_processes is None or process_id is None:
        raise SetupError(
            "a multi-process run needs all of --coordinator HOST:PORT, --num-processes "
            "N and --process-id I"
        )
    if process_id >= num_processes:
        raise SetupError(
            f"--process-id {process_id} is out of range for --num-processes "
            f"{num_processes}: the last id is {num_processes - 1}"
        )
    return Cluster("options", coordinator, num_processes, process_id)


def _detect_cluster(
    environment: Mapping[str, str], coordinator: str | None
) -> Cluster | None:
    """Detects a scheduler from the environment, with the same precedence as JAX."""
    mpi_size, mpi_rank = map(environment.get, OPEN_MPI_VARIABLES)
    if mpi_size and mpi_rank:
        if int(mpi_size) == 1:
            return None  # also inside a larger allocation of SLURM's
        if OPEN_MPI_ADDRESS_VARIABLE in environment:
            return Cluster("Open MPI", coordinator)
        # JAX cannot detect Open MPI 5, so every value has to be passed explicitly.
        address = coordinator or environment.get(JAX_ADDRESS_VARIABLE)
        if address is None:
            raise SetupError(
                "this mpirun does not provide the address of the first process (Open "
                "MPI 5 no longer does): add --coordinator HOST:PORT, with a free port "
                "on its host"
            )
        return Cluster("Open MPI", address, int(mpi_size), int(mpi_rank))
    if all(name in environment for name in SLURM_VARIABLES):
        # `SLURM_NTASKS` may be the job's count, as in the lone shell that salloc opens.
        count = int(environment.get(SLURM_STEP_COUNT, environment["SLURM_NTASKS"]))
        return Cluster("SLURM", coordinator, count) if count > 1 else None
    if _is_tpu_pod(environment):
        return Cluster("the TPU pod", coordinator)
    if all(name in environment for name in KUBERNETES_VARIABLES):
        if importlib.util.find_spec("kubernetes") is None:
            raise SetupError(
                "this is a pod of an indexed job: install jax[k8s], so that jax can "
                "find the others, or add --coordinator, --num-processes and "
                "--process-id (--num-processes 1 if each pod is a separate run)"
            )
        return Cluster("Kubernetes", coordinator)
    return None


def _is_tpu_pod(environment: Mapping[str, str]) -> bool:
    """Returns whether this is one of several hosts whose TPUs JAX would connect."""
    if not has_tpu_runtime(environment):
        return False
    from diamond.compiler.backend.compat import processes  # imports JAX, which is slow

    return processes.count_tpu_hosts() > 1
