"""Served runs with a robust mean, in which site 0 is faulty. It is asked first."""

import json

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.coordinator.replicas.transport import ReplicaTransport
from diamond.runtime.federation.coordinator.serving import ReplicaServing
from diamond.runtime.federation.messages.protocol import Model
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.site.replicas.duties import SiteDuties
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.federation.state.saved_work import SavedWork
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.faults import scale_updates, write_digits
from tests.helpers.studies import PATIENCE, TABLE, Consortium, kill, write_scheme

CLIPPED = "centralization = allreduce(reduce = clipped); consistency = local(every = 2)"
UNSCALED = TABLE.replace("scale = standard;", "")


@pytest.mark.parametrize(
    ("train", "data", "setting"),
    [
        ("evaluate = 4; keep = best", "", "`keep`"),
        ("evaluate = 4; stop = patience(evaluations = 2)", "", "`stop`"),
        ("non_finite = skip; checkpoint = 4", "", "`non_finite`"),
        ("loss = cross_entropy(weights = balanced)", "", "`weights = balanced`"),
        ("checkpoint = 2 epochs", "", "a duration in epochs"),
        ("", "scale = standard;", "`scale = standard`"),
        ("", "missing = mean;", "`missing = mean`"),
    ],
)
def test_what_one_site_would_decide_is_refused(train, data, setting):
    def check(clauses):
        table = UNSCALED.replace("batch", f"{data} batch")
        text = write_scheme(clauses, sites=3, train=train, data=table)
        check_site_scheme(load_text(text)[0])

    check("")
    with pytest.raises(InvalidSchemeError, match=f"^{setting} cannot be served with"):
        check(CLIPPED)


def test_too_few_sites_never_exchange():
    two = CLIPPED.replace("clipped", "clipped, faulty = 2")
    scheme, _ = load_text(write_scheme(two, sites=6, data=UNSCALED))
    assert ReplicaServing(scheme).choose_min_sites(None) == 5
    with pytest.raises(SetupError, match="needs 5 replicas to outvote 2"):
        ReplicaServing(scheme).choose_min_sites(4)


def open_study(folder, monkeypatch, sites=4, **settings):
    text = write_scheme(CLIPPED, sites=sites, data=UNSCALED, **settings)
    return Consortium(folder, text, monkeypatch)


def assert_same_model(*run_dirs):
    first, *others = (read_run(folder).tensors for folder in run_dirs)
    for tensors in others:
        np.testing.assert_equal(tensors, first)


@pytest.mark.slow
@pytest.mark.parametrize("reduce", ["median", "trimmed", "clipped"])
def test_one_of_eight_cannot_spoil_the_digits(tmp_path, monkeypatch, reduce):
    steps = scale_updates(monkeypatch, -10)
    result = Consortium(tmp_path, write_digits(reduce), monkeypatch).train()
    print(reduce, result.metrics)
    assert len(steps) == 30 and result.metrics["accuracy"] > 0.95


@pytest.mark.slow
def test_a_forged_final_model_is_outvoted(tmp_path, monkeypatch):
    study = open_study(tmp_path, monkeypatch, sites=3, steps=4)
    read, forgers = ModelStore.read_model, []

    def read_forged(self, step):
        forgers.append(self)  # Whoever is asked first.
        return [x + 1000 * (len(forgers) == 1) for x in read(self, step)]

    def keep(self, connection, model, keep=Handover._keep_inputs):
        inputs = {**json.loads(model.arrays[-1].tobytes()), "classes": ["yes", "no"]}
        forged = Model([np.frombuffer(json.dumps(inputs).encode(), np.uint8)])
        return keep(self, connection, forged if len(forgers) == 1 else model)

    monkeypatch.setattr(ModelStore, "read_model", read_forged)
    monkeypatch.setattr(Handover, "_keep_inputs", keep)
    study.assert_equal_to_simulation(study.train())
    assert read_run(study.run_dir).read_preprocessing()["classes"] == ["no", "yes"]


@pytest.mark.slow
def test_a_returning_site_does_not_adopt_a_forged_state(tmp_path, monkeypatch):
    study = open_study(tmp_path, monkeypatch)
    export, senders = SiteDuties.export_state, []

    def export_forged(self, state):
        step, *arrays = export(self, state)
        senders.append(self._site)
        return [step, *(x + 1000 * (self._site == 0) for x in arrays)]

    monkeypatch.setattr(SiteDuties, "export_state", export_forged)
    study.sites[3].at[4] = kill
    study.sites[1].at[8] = lambda: study.coordinator.wait_for("site 3 is ready", 2)
    study.train()
    assert sorted(senders) == [0, 1, 2]
    assert_same_model(study.run_dir, study.site_dir(1), study.site_dir(3))


@pytest.mark.slow
@pytest.mark.parametrize("have_others_saved", [False, True])
def test_a_checkpoint_that_one_site_alone_claims_is_passed_over(
    tmp_path, monkeypatch, have_others_saved
):
    study = open_study(tmp_path, monkeypatch, sites=3, steps=8, train="checkpoint = 2")
    histories, starts = ModelStore.list_histories, []

    def list_older(self):
        is_faulty = self._store.run.path == study.site_dir(0)
        return [entry for entry in histories(self) if is_faulty or entry[0] != 8]

    def restore(self, instruction, restore=SiteDuties.restore):
        starts.append(instruction.step)
        return restore(self, instruction)

    def note_saved(self, site, note_saved=ReplicaTransport._note_saved):
        is_claim = site.instruction.step == 8 and not have_others_saved
        return not (is_claim and site.connection.site) and note_saved(self, site)

    def fail_instead_of_waiting(self, loss, **options):
        pytest.fail(f"the run waits for consent to {loss}")

    with monkeypatch.context() as patch:
        patch.setattr(ReplicaTransport, "_note_saved", note_saved)
        study.train()
    monkeypatch.setattr(SavedWork, "advise", fail_instead_of_waiting)
    monkeypatch.setattr(ModelStore, "list_histories", list_older)
    monkeypatch.setattr(SiteDuties, "restore", restore)
    study.text = study.text.replace("steps = 8", "steps = 10")
    # A step that enough sites have reported is given up only if the user says so.
    given_up = [StepRange(7, 8)] if have_others_saved else []
    assert study.train_again(given_up=given_up).steps == 10
    assert starts == [6, 6, 6]


@pytest.mark.slow
def test_the_others_go_on_without_a_site_that_sends_nan(tmp_path, monkeypatch):
    study = open_study(tmp_path, monkeypatch)
    scale_updates(monkeypatch, np.nan)

    def join_and_fail():
        with pytest.raises(Exception, match="not finite"):
            study.join(0)

    monkeypatch.setattr(
        "diamond.runtime.federation.coordinator.handover.AWAY_SECONDS", 0.0
    )
    futures = [study.start(join_and_fail), *study.start_sites(sites=[1, 2, 3])]
    result = study.serve()
    assert all(future.result(PATIENCE).steps == 16 for future in futures[1:])
    assert np.isfinite(result.metrics["loss"])
    assert_same_model(study.run_dir, *map(study.site_dir, [1, 2, 3]))
