"""Compares runs whose settings have changed with the same runs on the mesh engine."""

from dataclasses import replace

import numpy as np

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.launch import launch_islands
from diamond.runtime.actors.protocol import Failed
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.processes import ALONE
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.rules import CURRENT
from diamond.runtime.core.training.metrics import iter_records
from diamond.runtime.core.training.saving.places import read_place
from diamond.runtime.failures import SetupError
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import BOUND, compile_scheme
from tests.helpers.stages import compile_stages, run_stage
from tests.helpers.threads import MortalThreads

STEP_4 = "checkpoints/step-00000004"
# Release 0.4.0 has trained such a scheme, which D213 refuses.
COARSE = "centralization = allreduce(reduce = median); compression = qsgd(bits = 2)"


def launch(text, folder, kill_at=(), root=None, **options):
    """Runs the launcher with threads as its members, be they replicas or stages."""
    scheme, run = load_text(text)[0], RunDirectory(folder)
    root = root or folder.parent
    hosted = find_hosted_pipeline(scheme)

    def run_member(_, link):
        try:
            train_member(link)
        except SetupError as error:  # `diamondc member` reports it in the same way.
            link.send(Failed(str(error), error.exit_code))

    def reopen(session):
        """Gives a compiled session the data that a member opens in the run's folder."""
        place = read_place(session.scheme, folder, None, ALONE)
        data = open_scheme_data(
            session.scheme, root, rules=CURRENT._replace(place=place)
        )
        return replace(session, data=data, place=place)

    def train_member(link):
        if not hosted:
            session, train = compile_scheme(text)
            return train(Job(reopen(session), run), link)
        template, programs = compile_stages(text, root)
        job = StageJob(template.hosted, reopen(template.session), run)
        return run_stage(job, programs, link)

    return launch_islands(
        scheme,
        MortalThreads(run_member, seed=0, kill_at=kill_at),
        NoProgress(),
        root=root,
        run_dir=folder,
        min_members=scheme.mesh[0].size,
        num_spares=0,
        max_restarts=3,
        hosted=hosted,
        **options,
    )[0]


def run_on_mesh(text, root):
    scheme = load_text(text.replace("parameter_server", "allreduce"))[0]
    diamond.run(scheme, root / "mesh", root=root, change=True, progress=False)


def list_changes(run_dir):
    records = iter_records(run_dir / "metrics.jsonl", ["changed"])
    return [record | {"seconds": None} for record in records]


def count_skips(run_dir):
    records = iter_records(run_dir / "metrics.jsonl", ["skipped_steps"])
    return sum(record["skipped_steps"] for record in records)


def assert_like_mesh(texts, root, *run_dirs):
    """Trains `texts` in turn on a mesh, and compares the models and logged changes."""
    for text in texts:
        run_on_mesh(text, root)
    expected = read_run(root / "mesh")
    for run_dir in run_dirs:
        assert list_changes(run_dir) == list_changes(root / "mesh") != []
        found = read_run(run_dir)
        assert found.step == expected.step
        for name, tensor in expected.tensors.items():
            assert tensor.dtype == np.float64
            np.testing.assert_allclose(found.tensors[name], tensor, 0, BOUND)
