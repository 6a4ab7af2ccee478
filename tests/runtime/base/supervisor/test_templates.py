"""What is printed for schedulers is what they read."""

import re
import subprocess
from signal import SIGTERM

import pytest
import yaml

from diamond.runtime.base.supervisor.blame import FAILED_CODES, REJECTED_CODES
from diamond.runtime.base.supervisor.templates import (
    TEMPLATES,
    SchedulerJob,
)
from diamond.runtime.cli.commands.run import run
from diamond.runtime.failures import PeerLostError, UnavailableError

JOB = SchedulerJob(
    "Two_Sites", ("my runs/a.diamond", "--out", "runs/a", "--set", 'x="y"'), 4, 2
)


@pytest.mark.parametrize("scheduler", ["slurm", "mpi"])
def test_the_shell_takes_it(scheduler):
    text = TEMPLATES[scheduler](JOB)
    subprocess.run(["bash", "-n"], input=text, text=True, check=True)
    assert "diamondc run 'my runs/a.diamond' --out runs/a" in text


def test_jobs_on_one_host_do_not_share_a_port():
    line = next(line for line in TEMPLATES["mpi"](JOB).splitlines() if "$(host" in line)
    line = line.partition("<")[0]
    told = subprocess.run(
        ["bash", "-c", f"for _ in 1 2 3 4; do echo {line}; done"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout.splitlines()
    ports = [int(each.rpartition(":")[2]) for each in told]
    assert len(set(ports)) > 1
    assert all(10000 <= port < 30000 for port in ports)


def test_slurm_has_a_task_a_host():
    text = TEMPLATES["slurm"](JOB)
    assert "#SBATCH --nodes=4\n#SBATCH --ntasks-per-node=1\n" in text
    directives = [line for line in text.splitlines() if line.startswith("#SBATCH")]
    switches = [line.split()[1] for line in directives if "=" not in line]
    assert switches == ["--exclusive", "--requeue"]  # the first for all of its cores


def test_kubernetes_has_a_pod_a_host():
    text = TEMPLATES["k8s"](JOB)
    assert "completions: 4\n  parallelism: 4\n  completionMode: Indexed" in text
    assert '"--coordinator=two-sites-0.two-sites:29500"' in text
    _, job = yaml.safe_load_all(text)
    assert job["spec"]["template"]["spec"]["containers"][0]["env"] == [
        {
            "name": "JAX_COORDINATOR_BIND_ADDRESS",
            "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}},
        }
    ]
    assert '- "x=\\"y\\""' in text


@pytest.mark.parametrize("scheme", ["_2024", "on", "_", "a" * 47 + "_b" * 20])
def test_kubernetes_takes_the_name(scheme):
    service, _ = yaml.safe_load_all(TEMPLATES["k8s"](SchedulerJob(scheme, (), 2, 1)))
    assert re.fullmatch("[a-z][-a-z0-9]{0,55}[a-z0-9]", service["metadata"]["name"])


@pytest.mark.parametrize("has_disk", [True, False])
def test_kubernetes_gives_nccl_its_shared_memory(has_disk):
    text = TEMPLATES["k8s"](SchedulerJob("a", (), 2, 8, needs_shared_disk=has_disk))
    pod = list(yaml.safe_load_all(text))[1]["spec"]["template"]["spec"]
    volumes = {volume.pop("name"): volume for volume in pod["volumes"]}
    mounts = pod["containers"][0]["volumeMounts"]
    mounted = {mount["mountPath"]: volumes[mount["name"]] for mount in mounts}
    assert mounted.pop("/dev/shm") == {"emptyDir": {"medium": "Memory"}}
    claim = {"/runs": {"persistentVolumeClaim": {"claimName": "a"}}}
    assert mounted == (claim if has_disk else {})
    assert ("envFrom" in pod["containers"][0]) == (not has_disk)


def test_kubernetes_restarts_as_launch_does():
    _, job = yaml.safe_load_all(TEMPLATES["k8s"](JOB))
    eviction, error, peer = job["spec"]["podFailurePolicy"]["rules"]
    assert [eviction["action"], error["action"], peer["action"]] == [
        "Ignore",
        "FailJob",
        "Ignore",
    ]
    assert eviction["onPodConditions"] == [{"type": "DisruptionTarget"}]
    assert error["onExitCodes"]["values"] == [*REJECTED_CODES, *FAILED_CODES]
    passing = UnavailableError.exit_code, PeerLostError.exit_code
    assert peer["onExitCodes"]["values"] == [*passing, 128 + SIGTERM]
    assert job["spec"]["backoffLimitPerIndex"] == 3


@pytest.mark.parametrize("scheduler", TEMPLATES)
def test_every_option_of_a_template_is_one_of_run(scheduler):
    known = {name for each in run.params for name in each.opts}
    text = TEMPLATES[scheduler](SchedulerJob("a", ("a.diamond",), 2, 1))
    for name in ("--coordinator", "--num-processes", "--process-id"):
        assert name in known
        assert scheduler != "k8s" or name in text
