"""What a coordinator keeps and forgets when it serves a run anew."""

import contextlib
from copy import replace
from unittest import mock

import pytest

from diamond.dsl.vocabulary import Scheme, Train
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.sites import LIST_FILE
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator import rebuild, serve
from diamond.runtime.federation.state import record_backup
from diamond.runtime.federation.state.changes import RestartError
from diamond.runtime.federation.state.record import Record, read_record
from diamond.runtime.federation.state.saved_work import BehindError
from tests.helpers.checkpoint_ids import parse_ids
from tests.runtime.federation.test_rebuilding import RECORD, open_source


@pytest.fixture
def options(tmp_path):
    (tmp_path / "sites").mkdir()
    return serve.ServeOptions(
        root=tmp_path,
        run_dir=tmp_path,
        run=RunDirectory(tmp_path),
        listen="127.0.0.1:0",
        may_change=True,
        given_up=[StepRange(3, 4)],
    )


@pytest.mark.parametrize(
    ("cause", "is_same_scheme"),
    [
        (RestartError("site 1 was added", port=7), True),
        (serve._PauseError("1", port=7), True),
        (BehindError(backup=None, port=7), True),
        (BehindError(backup=None, port=7), False),
    ],
)
def test_change_covers_only_what_its_user_knew(
    cause, is_same_scheme, options, monkeypatch
):
    serve_once = mock.Mock(side_effect=[cause, None])
    monkeypatch.setattr(serve, "_serve", serve_once)
    monkeypatch.setattr(serve, "_choose_serving", mock.Mock())
    monkeypatch.setattr(serve, "catch_up", lambda *_: is_same_scheme)
    serve.serve_sites(mock.Mock(), options, mock.Mock())
    first, second = serve_once.call_args_list
    assert first.kwargs["may_change_data"] and not second.kwargs["may_change_data"]
    assert not second.args[3].covers(StepRange(3, 4))
    expected = replace(options, listen="127.0.0.1:7", may_change=is_same_scheme)
    assert second.args[1] == expected


@pytest.mark.parametrize("text", ["same", "other"])
@pytest.mark.parametrize("saved", ["", "2a"])
def test_another_scheme_voids_the_result_and_any_unsaved_start(
    text, saved, options, monkeypatch
):
    bare = Record(scheme="same", saved=parse_ids(saved), result={})
    begun = replace(
        bare, gathered={"summary": [{}]}, left_out=[1], history="a", meta={"a": 1}
    )
    begun.write(options.run_dir)
    monkeypatch.setattr(serve, "_plan", mock.Mock())
    monkeypatch.setattr(serve, "record_batch", mock.Mock())
    scheme = Scheme("tiny", train=Train(non_finite="skip"))
    serving = mock.Mock(scheme=scheme, recorded_hosts=None)
    record, _ = serve._open_record(
        serving, text, options.run, options, mock.Mock(), mock.Mock()
    )
    expected = begun
    if text == "other":
        kept = begun if saved else replace(bare, format=serve.FORMAT_VERSION)
        expected = replace(kept, scheme=text, result=None)
    assert record == expected


@pytest.mark.parametrize(
    ("record", "steps", "has_keys", "rebuilds"),
    [
        (Record(saved=parse_ids("2a")), [], True, False),
        (Record(num_restarts=1), [], True, False),
        (Record(scheme="served by mistake"), [], True, True),
        (Record(), [2], False, False),  # This is the directory of another kind of run.
        (Record(), [2], True, True),
    ],
)
def test_a_rebuild_overwrites_no_run(
    record, steps, has_keys, rebuilds, options, monkeypatch
):
    record.write(options.run_dir)
    if has_keys:
        (options.run_dir / "sites" / LIST_FILE).touch()
    monkeypatch.setattr(RunDirectory, "list_saved_steps", lambda _: steps)
    monkeypatch.setattr(rebuild, "is_masked", lambda _: False)
    monkeypatch.setattr(rebuild, "find_hosted_pipeline", mock.Mock())
    create = mock.Mock(side_effect=InterruptedError)
    monkeypatch.setattr(rebuild.Authority, "create", create)
    with contextlib.suppress(InterruptedError):
        rebuild.rebuild_record(
            mock.Mock(),
            options.run,
            listen=options.listen,
            timeout=1,
            min_sites=None,
            accepted=mock.Mock(),
            note=print,
        )
    assert create.called == rebuilds


def test_a_backup_follows_a_start_with_other_metrics_and_weights(options, monkeypatch):
    source = open_source(RECORD)
    told = {}
    kept = {}
    for history, losses in [("a", [1.0]), ("b", [2.0, 3.0])]:
        pin = {"embed": history}
        monkeypatch.setattr(record_backup, "read_pin", mock.Mock(return_value=pin))
        evaluations = {step: {"loss": x} for step, x in enumerate(losses, 1)}
        source.controller.evaluations = evaluations
        delta = source.tell(0, history, told)
        record_backup.store_backup_delta(options.run_dir, kept, delta)
        assert (kept["pin"], kept["evaluations"]) == (pin, [*evaluations.items()])
    for history, limit in [("c", "MAX_BACKUP_BYTES"), ("d", "MAX_BACKUP_WEIGHT")]:
        with (
            mock.patch.object(record_backup, limit, 10),
            pytest.warns(UserWarning, match="too large"),
        ):
            assert source.tell(0, history, {}) is None


@pytest.mark.parametrize(
    ("has_copy", "advice"), [(True, "add --rebuild"), (False, "was not served")]
)
def test_no_run_begins_over_checkpoints_without_a_record(
    has_copy, advice, options, monkeypatch
):
    monkeypatch.setattr(RunDirectory, "list_saved_steps", lambda _: [2])
    monkeypatch.setattr(serve, "has_copy", lambda _: has_copy)
    with pytest.raises(SetupError, match=advice):
        serve._open_record(
            mock.Mock(), "text", options.run, options, mock.Mock(), mock.Mock()
        )


@pytest.mark.parametrize("saved", ["", "2a"])
def test_a_failed_plan_forgets_the_data_only_before_a_save(saved, options):
    record = replace(RECORD, saved=parse_ids(saved))
    record.write(options.run_dir)
    serving = mock.Mock(plan=mock.Mock(side_effect=SetupError("does not fit")))
    with pytest.raises(SetupError):
        serve._plan(serving, record, options, mock.MagicMock())
    assert bool(read_record(options.run_dir).gathered) == bool(saved)


def test_a_change_of_data_counts_from_the_earliest_step_that_has_used_it():
    record = Record(marks={"0": "old", "1": "old"})
    for site in (0, 0, 1):
        record.add_change(site, "has other data")
    for start, first_step in [(4, 4), (6, 4), (2, 2)]:
        record.date_changes([0], start)
        assert [change["step"] for change in record.changes] == [first_step, None]
    assert not record.withdraw_change(0, "old")
    assert not record.withdraw_change(1, "new")
    assert record.withdraw_change(1, "old")
    assert [change["site"] for change in record.changes] == [0]
