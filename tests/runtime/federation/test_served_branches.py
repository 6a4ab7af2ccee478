"""A served run keeps checkpoints for good, and another one branches from them."""

import shutil
from functools import partial

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.support import check_branch_support
from diamond.runtime.actors.rounds import coordinator
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints import orbax_writer
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import EXPECT_READY, shorten_saved
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.state import branches
from diamond.runtime.federation.state.record import Record, read_record
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.monitoring.status import read_status
from diamond.runtime.tools.reports.run import report_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill, write_scheme
from tests.runtime.federation.stages.test_served_stages import open_replicas

STEP_4 = "checkpoints/step-00000004"
DECAY = "adam(lr = warmup_stable_decay(peak = 0.01, warmup = 1, decay_steps = 3))"


def test_the_coordinator_branches_only_from_what_the_sites_keep(tmp_path):
    first = Record(scheme="a")
    for step in 2, 4, 6, 8, 10, 12, 14:
        first.add_saved(step, "h", None, archive_every=5)
    # The checkpoint after a multiple is kept, if a round has none at the multiple.
    assert first.archived == [CheckpointId(6, "h"), CheckpointId(10, "h")]
    first.changes = [{"site": x, "what": "", "step": x} for x in (4, 8)]
    (tmp_path / "sites").mkdir()
    first.write(tmp_path)

    def branch(record, step):
        path = tmp_path / f"checkpoints/step-{step:08}"
        return branches.branch_record(record, path, tmp_path / "b")

    with pytest.raises(SetupError, match=r"only the sites of .* keep step 6"):
        read_run(tmp_path / "checkpoints/step-00000006")
    new = branch(Record(), 6)
    assert new.saved == [new.origin] == [CheckpointId(6, "h")] and new.run != first.run
    assert [x["step"] for x in new.changes] == [4, None]
    assert branch(new, 6) is new
    with pytest.raises(SetupError, match=r"(?s)sites keep.*00006.*00010.*00012"):
        branch(Record(), 8)
    for record in new, first:
        with pytest.raises(SetupError, match="did not branch from"):
            branch(record, 10)


def test_a_site_with_many_kept_checkpoints_is_still_admitted():
    saved = shorten_saved([CheckpointId(step, "h") for step in range(10_000)])
    assert EXPECT_READY.fields["saved"](saved) and saved[-1] == CheckpointId(9999, "h")


def test_a_site_lists_an_early_best_step_among_many_archives():
    assert CheckpointId(0, "h") in shorten_saved(
        [CheckpointId(step, "h") for step in range(1000)]
    )


def test_a_branch_cannot_spend_a_budget_twice():
    scheme, *_ = load_text(write_scheme(""))
    check_branch_support(scheme, "serve", SetupError)
    with pytest.raises(SetupError, match="records what it has spent"):
        check_branch_support(scheme, "serve", SetupError, has_policy=True)


def move_on(study, name):
    """Has the coordinator and the sites use new run directories."""
    study.run_dir = study.folder / name
    study.site_dir = lambda site: study.folder / f"site{site}" / name
    study.invitations.clear()
    study.coordinator.notes.clear()
    study._futures.clear()


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.filterwarnings("ignore:D153")
@pytest.mark.parametrize("adapt", ["", "; adapt = lora(rank = 2)"])
@pytest.mark.parametrize("has_stages", [True, False])
def test_a_branch_ends_as_a_shorter_run_does(has_stages, adapt, tmp_path, monkeypatch):
    train = f"checkpoint = 2; archive = 4{adapt}"
    rule = "consistency = local(every = 2)"
    if has_stages:
        more = f"replicas over site {{ {rule} }}"
        settings = {"train": train, "more": more, "optimizer": DECAY, "steps": 12}
        study = open_replicas(tmp_path, monkeypatch, **settings)
    else:
        text = write_scheme(rule, train=train, steps=12)
        text = text.replace("adam(lr = 0.03)", DECAY)
        study = Consortium(tmp_path, text, monkeypatch)
    study.train(num_hosts=study.num_sites)
    sites = range(study.num_sites)
    origins = [*map(study.site_dir, sites), study.run_dir]
    assert [read_status(x).archived for x in origins] == [(4, 8, 12)] * len(origins)

    move_on(study, "short")
    study.text = study.text.replace("steps = 12", "steps = 8")
    study.train(num_hosts=study.num_sites)
    expected = dict(read_run(study.run_dir).tensors)

    # The sites of the branch find their data only through `data_root`.
    move_on(study, "branch")
    for path in tmp_path.glob("site*/[!.]*.*"):
        path.unlink()
    join = partial(study.join, data_root=str(tmp_path / "all"))
    study.start(partial(join, 0, branch_from=origins[0] / "checkpoints/step-00000008"))
    with pytest.raises(SetupError, match="from another checkpoint"):
        study.serve(branch_from=origins[-1] / STEP_4)
    study._futures.clear()
    study.coordinator.notes.clear()
    futures = [
        study.start(partial(join, x, branch_from=origins[x] / STEP_4)) for x in sites
    ]
    result = study.serve(branch_from=origins[-1] / STEP_4)
    assert all(x.result(PATIENCE).steps == result.steps == 8 for x in futures)
    assert "after step 4." in " ".join(report_run(study.run_dir).warnings)
    assert read_status(origins[0]).archived == (4, 8, 12)
    np.testing.assert_equal(dict(read_run(study.run_dir).tensors), expected)


def test_a_change_is_withdrawn_only_if_the_site_has_not_trained_since():
    record = Record(marks={"0": "a", "1": "a"})
    for site in 0, 1:
        record.add_change(site, "has changed")
        record.marks[str(site)] = "b"
    record.date_changes([1], 4)
    assert not record.withdraw_change(0, "c") and not record.withdraw_change(1, "a")
    assert record.withdraw_change(0, "a")
    assert [x["site"] for x in record.changes] == [1]


def open_branch(tmp_path, monkeypatch):
    """Trains a first run, and returns the study with each side's step 4 of that run."""
    text = write_scheme("consistency = local(every = 2)", train="archive = 4", steps=8)
    study = Consortium(tmp_path, text, monkeypatch)
    study.train()
    starts = [x / STEP_4 for x in (*map(study.site_dir, (0, 1)), study.run_dir)]
    move_on(study, "branch")
    return study, starts


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")
def test_a_site_that_first_forgets_the_option_has_not_changed(tmp_path, monkeypatch):
    study, starts = open_branch(tmp_path, monkeypatch)

    def forget_and_join():
        with monkeypatch.context() as patch, pytest.raises(KilledError):
            site = "diamond.runtime.federation.site.replicas.replica"
            patch.setattr(f"{site}.warm_up_island", lambda *_: kill())
            study.join(0)
        other = study.start(partial(study.join, 1, branch_from=starts[1]))
        study.join(0, branch_from=starts[0])
        other.result(PATIENCE)

    future = study.start(forget_and_join)
    study.serve(branch_from=starts[-1])
    future.result(PATIENCE)
    assert read_record(study.run_dir).changes == []
    assert study.coordinator.count("site 0 has its former data and folder again") == 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")
def test_a_site_that_lacks_the_step_omits_the_option_as_advised(tmp_path, monkeypatch):
    study, starts = open_branch(tmp_path, monkeypatch)
    monkeypatch.setattr(coordinator, "STARTUP_GRACE_SECONDS", PATIENCE)
    (starts[1] / "MANIFEST.json").unlink()
    open_log = SiteState.open_log

    def kill_site_1(state, *arguments):
        return kill() if state.identity.site == 1 else open_log(state, *arguments)

    def follow_advice():
        with pytest.raises(SetupError, match="can omit --branch-from"):
            study.join(1, branch_from=starts[1])
        with monkeypatch.context() as patch, pytest.raises(KilledError):
            patch.setattr(SiteState, "open_log", kill_site_1)
            study.join(1)
        # Once the site has described its data, another run's salt must not reach it.
        with pytest.raises(SetupError, match="can omit --branch-from"):
            study.join(1, branch_from=starts[0].with_name("step-00000008"))
        return study.join(1)

    joins = partial(study.join, 0, branch_from=starts[0]), follow_advice
    futures = list(map(study.start, joins))
    assert study.serve(branch_from=starts[-1]).steps == 8
    assert all(x.result(PATIENCE).steps == 8 for x in futures)
    study.assert_all_have_the_model_of(study.site_dir(0))
    assert read_record(study.run_dir).changes == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")
def test_the_option_harms_no_run_that_is_no_branch(tmp_path, monkeypatch):
    study, starts = open_branch(tmp_path, monkeypatch)

    def join_by_mistake():
        with monkeypatch.context() as patch, pytest.raises(KilledError):
            site = "diamond.runtime.federation.site.replicas.replica"
            patch.setattr(f"{site}.warm_up_island", lambda *_: kill())
            other = study.start(partial(study.join_until_done, 1))
            study.join(0)
        for checkpoint in starts[0], starts[0].with_name("step-00000005"):
            with pytest.raises(SetupError, match="run is no branch"):
                study.join(0, branch_from=checkpoint)
        study.join(0)
        other.result(PATIENCE)

    future = study.start(join_by_mistake)
    study.serve()
    future.result(PATIENCE)
    record = read_record(study.run_dir)
    assert (record.changes, record.num_restarts) == ([], 0)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")
def test_data_that_was_only_there_for_the_result_is_no_obstacle(tmp_path, monkeypatch):
    write = partial(write_scheme, "consistency = local(every = 2)")
    study = Consortium(tmp_path, write(steps=4), monkeypatch)
    study.train()
    # The site has lost its files, and fetches the model again while it has other data.
    run = RunDirectory(study.site_dir(0))
    for folder in run.checkpoints, run.blocks:
        shutil.rmtree(folder)
    file = tmp_path / "site0/site0.csv"
    former = file.read_text()
    file.write_text("\n".join(former.splitlines()[:-10]) + "\n")
    record = read_record(study.run_dir)
    record.served.remove(0)
    record.write(study.run_dir)
    study.coordinator.notes.clear()
    [future] = study.start_sites(sites=[0])
    study.serve()
    assert future.result(PATIENCE).steps == 4
    file.write_text(former)
    study.text = write(steps=8)
    assert study.train_again().steps == 8


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")
def test_a_branch_from_before_a_change_takes_the_former_data(tmp_path, monkeypatch):
    write = partial(write_scheme, "consistency = local(every = 2)", train="archive = 4")
    study = Consortium(tmp_path, write(steps=4), monkeypatch)
    study.train()
    file = tmp_path / "site0/site0.csv"
    former = file.read_text()
    file.write_text("\n".join(former.splitlines()[:-10]) + "\n")
    study.text = write(steps=8)
    study.train_again()
    starts = [x / STEP_4 for x in (*map(study.site_dir, (0, 1)), study.run_dir)]
    move_on(study, "branch")
    file.write_text(former)
    joins = (partial(study.join, x, branch_from=starts[x]) for x in (0, 1))
    futures = list(map(study.start, joins))
    assert study.serve(branch_from=starts[-1]).steps == 8
    assert all(x.result(PATIENCE).steps == 8 for x in futures)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")
@pytest.mark.parametrize("method", ["update_scheme", "write_model"])
def test_a_kept_step_survives_a_kill_while_it_is_replaced(
    method, tmp_path, monkeypatch
):
    text = write_scheme("", train="archive = 4", steps=4)
    study, stores = Consortium(tmp_path, text, monkeypatch), []
    init = ModelStore.__init__
    monkeypatch.setattr(
        ModelStore, "__init__", lambda *x: stores.append(x[1:]) or init(*x)
    )
    study.train()
    arguments = next(x for x in stores if x[1].path == study.site_dir(0))
    store, run = ModelStore(*arguments), arguments[1]
    store.load()
    histories, state, model = (
        store.list_histories(),
        store.restore(4),
        store.read_model(4),
    )
    store._store.meta["scheme"] += "# more steps"
    # A kill runs no handler, so the files are copied as they are at that moment.
    killed = RunDirectory(tmp_path / "killed")

    def copy_and_kill(*_):
        shutil.copytree(run.path, killed.path)
        kill()

    with monkeypatch.context() as patch, pytest.raises(KilledError):
        patch.setattr(orbax_writer, "start_write", copy_and_kill)
        getattr(store, method)(*[state] if method == "update_scheme" else (4, model, 4))
    assert run.is_archived(4)
    store = ModelStore(arguments[0], killed, *arguments[2:])
    store.recover()
    assert store.list_histories() == histories and killed.is_archived(4)
    np.testing.assert_equal(store.read_model(4), model)
    store.write_model(4, model, 4)
    assert [x.name for x in killed.checkpoints.iterdir()] == ["step-00000004"]


@pytest.mark.slow
def test_a_site_trains_on_although_an_older_checkpoint_is_damaged(
    tmp_path, monkeypatch
):
    text = write_scheme("", train="archive = 4", steps=8)
    study = Consortium(tmp_path, text, monkeypatch)
    study.train()
    (study.site_dir(0) / STEP_4 / "MANIFEST.json").write_text("{}")
    study.text = write_scheme("", train="archive = 4", steps=12)
    study.train_again()
    assert read_run(study.run_dir).step == 12
