"""The printed job runs under a real SLURM, whose two nodes are test machines."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.common.network import links
from diamond.runtime.core.checkpoints import CheckpointStore
from tests.helpers.launching import environment, scheme_in
from tests.helpers.machines import needs_network, read_losses, train_alone

pytestmark = [
    pytest.mark.slow,
    needs_network,
    pytest.mark.skipif(
        not all(map(shutil.which, ("slurmctld", "slurmd", "sbatch"))),
        reason="needs SLURM: on Debian it is in slurm-wlm",
    ),
]

SCHEME = """\
scheme tiny
model mlp { width = 8; layers = 1 }
data digits { batch = 16 }
train { optimizer = sgd(lr = 1e-3); steps = 1_000_000; checkpoint = 200 }
mesh { site = 2; chip = 2 }
replicas over site { consistency = local(every = 3) }
replicas over chip { }
"""
# Without authentication: nothing outside the test's own network can connect.
CONFIG = """\
ClusterName=test
SlurmctldHost=host0
SlurmUser=root
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/affinity
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
MpiDefault=none
MailProg=/bin/true
LaunchParameters=use_interactive_step
InteractiveStepOptions="--interactive --preserve-env diamondc run tiny.diamond"
SlurmdParameters=config_overrides
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/controller.pid
SlurmctldLogFile={folder}/controller.log
SlurmdSpoolDir={folder}/%n
SlurmdPidFile={folder}/%n.pid
SlurmdLogFile={folder}/%n.log
NodeName=host[0-1] CPUs={cores}
PartitionName=all Nodes=ALL Default=YES
"""


@pytest.fixture
def slurm(tmp_path):
    """Starts a cluster, and returns a function that runs a command on a node."""
    config = tmp_path / "slurm.conf"
    config.write_text(CONFIG.format(folder=tmp_path, cores=os.cpu_count()))
    # The nodes see no control groups, and only this plugin starts without them.
    (tmp_path / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = environment() | {"SLURM_CONF": str(config), "PATH": path}
    with links.opened(hosts=2) as network:  # ends the daemons, too
        first = network.hosts[0]

        def run(*command, host=first):
            options = {"env": variables, "cwd": tmp_path, "text": True, "timeout": 600}
            return subprocess.check_output(host.inside(*command), **options)

        run("slurmctld")
        for host in network.hosts:
            (tmp_path / host.name).mkdir()
            run("slurmd", host=host)
        wait_until(lambda: run("sinfo", "-h", "-o", "%D %t") == "2 idle\n")
        yield run


def wait_until(condition):
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.5)


def test_the_template_stops_on_the_schedulers_signals_and_resumes(tmp_path, slurm):
    scheme, out = scheme_in(tmp_path, SCHEME), tmp_path / "runs" / "tiny"
    job = slurm("diamondc", "launch", scheme.name, "--hosts", "2", "--print", "slurm")
    # As the script's comment says to do on CPUs.
    (tmp_path / "job.sh").write_text(job.replace("#SBATCH --gpus-per-node=2\n", ""))

    def latest_step():
        return CheckpointStore(out / "checkpoints").latest_step() or 0

    def run_job(*stop):
        """Returns the log of a job that `stop` ends once it has saved a checkpoint."""
        first_step = latest_step()
        job_id = slurm("sbatch", "--parsable", "--time=60", "job.sh").strip()
        log = tmp_path / f"slurm-{job_id}.out"
        if stop:
            wait_until(lambda: latest_step() > first_step or not slurm("squeue", "-h"))
            cores = slurm("squeue", "-h", "-o", "%C")
            assert cores == f"{2 * os.cpu_count()}\n", log.read_text()
            slurm(*(word.format(job_id) for word in stop))
        wait_until(lambda: not slurm("squeue", "-h"))
        if first_step:
            assert f"from the checkpoint of step {first_step}" in log.read_text()
        return log.read_text()

    # A limit this near makes SLURM send the warning that the script asks for.
    for stop in (("scontrol", "update", "JobId={}", "TimeLimit=2"), ("scancel", "{}")):
        log = run_job(*stop)
        assert f"stopped after step {latest_step()}; checkpoint saved" in log
    steps = latest_step() + 20
    scheme.write_text(SCHEME.replace("1_000_000", str(steps)))
    run_job()
    assert latest_step() == steps
    expected = train_alone(scheme, tmp_path / "one")
    assert read_losses(out)[steps] == pytest.approx(expected[steps], rel=1e-4)


def test_a_lone_process_in_the_shell_of_salloc_waits_for_nobody(tmp_path, slurm):
    scheme_in(tmp_path, SCHEME.replace("1_000_000", "3"))
    slurm("salloc", "--ntasks=2")
    assert CheckpointStore(tmp_path / "runs/tiny/checkpoints").latest_step() == 3
