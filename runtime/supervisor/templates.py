"""Templates of job files for schedulers."""

import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass

PORT = 29500


@dataclass(frozen=True, slots=True)
class SchedulerJob:
    """A run that is started by a scheduler.

    Attributes:
        name: The scheme's name.
        arguments: The arguments of `diamondc run`, the file first.
        num_hosts: Number of hosts, with one process each.
        devices_per_host: Devices of each host.
    """

    name: str
    arguments: tuple[str, ...]
    num_hosts: int
    devices_per_host: int

    @property
    def command(self) -> str:
        """The command line of a process, without the coordinator's address."""
        return shlex.join(["diamondc", "run", *self.arguments])

    @property
    def local_devices(self) -> str:
        """The numbers of a process's accelerators on its host."""
        return ",".join(map(str, range(self.devices_per_host)))


def render_job_file(scheduler: str, job: SchedulerJob) -> str:
    """Returns a template for `slurm`, `mpi` or `k8s`.

    Example:
        >>> job = SchedulerJob(
        ...     "tiny", ("tiny.diamond",), num_hosts=2, devices_per_host=4
        ... )
        >>> render_job_file("slurm", job).splitlines()[0]
        '#!/bin/bash'
    """
    return TEMPLATES[scheduler](job)


def _slurm(job: SchedulerJob) -> str:
    return f"""#!/bin/bash
#SBATCH --job-name={job.name}
#SBATCH --nodes={job.num_hosts}
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node={job.devices_per_host}
#SBATCH --signal=TERM@120
#SBATCH --requeue
# On CPUs, leave --gpus-per-node out. The signal makes a run save and stop before its
# time is up; the same script continues from there.
# The run folder must be on a file system that all nodes share.
export JAX_LOCAL_DEVICE_IDS={job.local_devices}
# JAX finds the processes by SLURM's variables. On CPUs, add --interface NAME where
# the nodes' names do not resolve to the network to use.
srun --kill-on-bad-exit=1 {job.command}
"""


def _mpi(job: SchedulerJob) -> str:
    return f"""#!/bin/bash
# Run on the first host; hosts.txt has a line "NAME slots=1" for each host.
# The run folder must be on a file system that all hosts share.
export JAX_LOCAL_DEVICE_IDS={job.local_devices}
# Open MPI tells each process its number. Its version 5 no longer tells where the first
# one is, so that this is said here, for every version; other jobs have other ports.
# Without --bind-to none it would give each of two processes a single core.
mpirun -n {job.num_hosts} --hostfile hosts.txt --map-by node --bind-to none \\
  -x JAX_LOCAL_DEVICE_IDS \\
  {job.command} \\
  --coordinator "$(hostname):$((10000 + RANDOM % 20000))"
"""


def _k8s(job: SchedulerJob) -> str:
    name = re.sub(r"[^a-z0-9-]+", "-", job.name.lower()).strip("-") or "run"
    arguments = "\n".join(
        f"            - {_quote_yaml(text)}" for text in ("run", *job.arguments)
    )
    return f"""# Needs an image with diamondc, and a volume claim `{name}` that all
# pods may write to (ReadWriteMany): the scheme, its data and the run folder are there.
apiVersion: v1
kind: Service
metadata:
  name: {name}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    job-name: {name}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {name}
spec:
  completions: {job.num_hosts}
  parallelism: {job.num_hosts}
  completionMode: Indexed
  backoffLimit: {3 * job.num_hosts}
  template:
    spec:
      subdomain: {name}
      restartPolicy: Never
      terminationGracePeriodSeconds: 120
      containers:
        - name: diamondc
          image: IMAGE
          workingDir: /runs
          command: ["diamondc"]
          args:
{arguments}
            - "--coordinator={name}-0.{name}:{PORT}"
            - "--num-processes={job.num_hosts}"
            - "--process-id=$(JOB_COMPLETION_INDEX)"
          resources:
            limits:
              # Leave it out on CPUs.
              nvidia.com/gpu: {job.devices_per_host}
          volumeMounts:
            - name: shared
              mountPath: /runs
      volumes:
        - name: shared
          persistentVolumeClaim:
            claimName: {name}
"""


def _quote_yaml(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


TEMPLATES: Mapping[str, Callable[[SchedulerJob], str]] = {
    "slurm": _slurm,
    "mpi": _mpi,
    "k8s": _k8s,
}
