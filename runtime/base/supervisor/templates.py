"""Generates job files for SLURM, Open MPI and Kubernetes.

`diamondc launch --print SCHEDULER` prints one of these files instead of starting local
workers. Each file runs one `diamondc run` process per host and is a starting point for
the user to edit, so the comments inside the templates are addressed to that user.
"""

import json
import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass

# Names that YAML would not read as strings.
_YAML_WORDS = {"y", "n", "yes", "no", "on", "off", "true", "false", "null"}
K8S_COORDINATOR_PORT = 29500  # Can be fixed, since every pod has its own address.
# The comment at the top of a Kubernetes job, the end of its container's specification,
# and its further volumes.
_K8S_VOLUME = (
    """# Replace IMAGE with one that has diamondc.
# All pods must be able to write to the volume claim `{name}` (ReadWriteMany).
# Put the scheme and its data there: the paths under `args` are relative to its root.\
""",
    """            - name: shared
              mountPath: /runs""",
    """        - name: shared
          persistentVolumeClaim:
            claimName: {name}
""",
)
_K8S_BUCKET = (
    """# Replace IMAGE with one that has diamondc and its extra `buckets`, and put
# the scheme in /runs.
# The pods reach the bucket through their service account, or with the variables in the
# secret `{name}`, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and,
# for another store than Amazon's, AWS_ENDPOINT_URL. Checkpoints and data pass through
# each pod's own disk, under ~/.cache, so request enough `ephemeral-storage`. That disk
# goes with its pod, so new pods resume from the last checkpoint in the bucket.""",
    """          envFrom:
            - secretRef:
                name: {name}
                optional: true""",
    "",
)


@dataclass(frozen=True, slots=True)
class SchedulerJob:
    """The values to substitute into a job file.

    Attributes:
        name: Job name to show in the scheduler.
        arguments: Unquoted arguments of `diamondc run`, starting with the input file.
        num_hosts: Number of hosts, each running one process.
        devices_per_host: Number of GPUs to request on each host.
        needs_shared_disk: False if the run is in a bucket.
    """

    name: str
    arguments: tuple[str, ...]
    num_hosts: int
    devices_per_host: int
    needs_shared_disk: bool = True

    @property
    def command(self) -> str:
        """The shell-quoted worker command, without rank or coordinator options."""
        return shlex.join(["diamondc", "run", *self.arguments])


def _render_slurm(job: SchedulerJob) -> str:
    """Returns an `sbatch` script that checkpoints two minutes before the time limit."""
    return f"""#!/bin/bash
#SBATCH --job-name={job.name}
#SBATCH --nodes={job.num_hosts}
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node={job.devices_per_host}
#SBATCH --exclusive
#SBATCH --signal=TERM@120
#SBATCH --requeue
# On CPUs, omit --gpus-per-node. To share nodes, replace --exclusive with
# --cpus-per-task=N: with neither, a task gets a single core.
# The signal makes a run save and stop before its time is up; the same script
# continues from there.
# The run directory must be on a file system that all nodes share, or in a bucket.
# The processes find each other from SLURM's variables. On CPUs, add --interface NAME
# to use another network than the one that the nodes' names resolve to.
srun --kill-on-bad-exit=1 {job.command}
"""


def _render_mpi(job: SchedulerJob) -> str:
    """Returns a shell script that calls `mpirun` on the first host."""
    return f"""#!/bin/bash
# Run on the first host; hosts.txt has a line "NAME slots=1" for each host.
# The run directory must be on a file system that all hosts share, or in a bucket.
# Open MPI provides the ranks, but since version 5 not the address of rank 0, so
# --coordinator passes it. The port is random to avoid clashes with other jobs.
# Without --bind-to none, mpirun would give each of two processes a single core.
set -m  # keeps Ctrl-C from reaching mpirun itself
mpirun -n {job.num_hosts} --hostfile hosts.txt --map-by node --bind-to none \\
  {job.command} \\
  --coordinator "$(hostname):$((10000 + RANDOM % 20000))" < /dev/null &
mpirun=$!
set +m
# To stop, signal this script. After SIGTERM, mpirun would kill the processes before
# they have saved, but it only passes SIGUSR1 on.
trap 'kill -USR1 $mpirun' INT TERM HUP USR1
while kill -0 $mpirun 2> /dev/null; do wait $mpirun; done
wait $mpirun
"""


def _render_k8s(job: SchedulerJob) -> str:
    """Returns YAML for an indexed Job, plus a headless Service to address pod 0."""
    # Names have only lowercase letters, digits and inner hyphens. That of a service
    # begins with a letter, and that of a pod has its index appended.
    name = re.sub(r"[^a-z0-9-]+", "-", job.name.lower()).strip("-")[:48].strip("-")
    if not name[:1].isalpha() or name in _YAML_WORDS:
        name = f"run-{name}".strip("-")
    # JSON strings are valid YAML, which might otherwise see a number or a mapping.
    arguments = "\n".join(
        f"            - {json.dumps(text, ensure_ascii=False)}"
        for text in ("run", *job.arguments)
    )
    advice, storage, volumes = _K8S_VOLUME if job.needs_shared_disk else _K8S_BUCKET
    return f"""{advice.format(name=name)}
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
  # Counted per pod, since all pods end with one. So is the delay before a restart,
  # which doubles from 10 s. Needs Kubernetes 1.29 or newer.
  backoffLimitPerIndex: 3
  maxFailedIndexes: 0
  # Pods that never find each other keep trying. To end that, limit the job's life:
  # activeDeadlineSeconds: 604800
  podFailurePolicy:
    rules:
      # Evictions and preemptions do not count.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
      # An error in the scheme, the set-up or the training would recur.
      - action: FailJob
        onExitCodes: {{operator: In, values: [1, 2, 3]}}
      # The store is away, or another pod was lost or asked all to save and stop.
      - action: Ignore
        onExitCodes: {{operator: In, values: [69, 75, 143]}}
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
            - "--coordinator={name}-0.{name}:{K8S_COORDINATOR_PORT}"
            - "--num-processes={job.num_hosts}"
            - "--process-id=$(JOB_COMPLETION_INDEX)"
          env:
            # The first pod listens here, since DNS may not know its name yet.
            - name: JAX_COORDINATOR_BIND_ADDRESS
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
          resources:
            limits:
              # Omit this on CPUs.
              nvidia.com/gpu: {job.devices_per_host}
          volumeMounts:
            - name: shm
              mountPath: /dev/shm
{storage.format(name=name)}
      volumes:
        # NCCL needs more shared memory than the 64 MiB that a container has.
        - name: shm
          emptyDir:
            medium: Memory
{volumes.format(name=name)}"""


# Maps each scheduler to a function that returns the text of its job file.
TEMPLATES: Mapping[str, Callable[[SchedulerJob], str]] = {
    "slurm": _render_slurm,
    "mpi": _render_mpi,
    "k8s": _render_k8s,
}
