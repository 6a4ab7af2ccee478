"""What a replaced stage gets from the copy or another site, and what it keeps."""

from unittest import mock

import numpy as np
import pytest

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.federation.copies import (
    collector,
    packing,
    sender,
    site_link,
    store,
    transfers,
)
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.state.record import Record
from tests.helpers.checkpoint_ids import parse_ids
from tests.runtime.federation.stages.test_checkpoint_choices import (
    coordinator as coordinator,
)
from tests.runtime.federation.stages.test_checkpoint_choices import list_requests
from tests.runtime.federation.stages.test_copies import (
    ARRAYS,
    CONTENT,
    SAVED,
    STAGE,
    Site,
    offer,
)
from tests.runtime.federation.test_site_store import describe


def test_exchanges_go_on_from_a_copy_only_under_the_same_cut(tmp_path, monkeypatch):
    copies = object.__new__(store.CopyStore)
    copies.checkpoints = CheckpointStore(tmp_path / "checkpoints")
    copies._last = CheckpointStore(tmp_path / "last")
    copies.stages = [STAGE]
    copies.copies, copies._stores = [SAVED], {SAVED: copies.checkpoints}
    copies._spec = mock.Mock()
    copies._spec.job.parts = [mock.Mock(blocks=range(size)) for size in (1, 2)]
    arrays = {copies._to_saved(0, name): x for name, x in ARRAYS.items()}
    copies.checkpoints.save(
        2, arrays, {store.CUT: ["1, 2", "1"], store.COPIED_REPLICA: 1}
    )
    for blocks, replica, lacks in [
        ("1, 2", 1, []),
        ("2, 1", None, ["rules/site.0/anchor"]),
    ]:
        copies._spec.meta = describe(0, blocks)
        source = transfers.Source(packing.PackedFile(tmp_path))
        copies.pack(SAVED, 0, source)
        assert (source.replica, source.lacks) == (replica, lacks)
        np.testing.assert_equal(
            source.file.read(0, source.size), CONTENT[: source.size]
        )

    def fail_once_midway(*arguments):
        monkeypatch.undo()
        yield next(packing.pack_checkpoint(*arguments))
        raise SetupError("a file cannot be read for a moment")

    monkeypatch.setattr(packing, "pack_checkpoint", fail_once_midway)
    source = transfers.Source(packing.PackedFile(tmp_path))
    copies.pack(SAVED, 0, source)
    assert source.file.num_bytes == source.size
    np.testing.assert_equal(source.file.read(0, source.size), CONTENT[: source.size])


@pytest.mark.parametrize(
    ("error", "is_needed", "raised"),
    [
        (None, True, None),  # The copy proves to be damaged.
        (SetupError("does not fit"), False, None),
        (SetupError("does not fit"), True, SetupError),
        (OSError("full"), False, RunError),
    ],
)
def test_another_site_stands_in_only_for_a_useless_copy(
    error, is_needed, raised, coordinator
):
    coordinator.copy_store.copies = [SAVED]
    coordinator.copy_store.pack.side_effect = error
    coordinator.collector.supply(coordinator.connections[1], SAVED, is_needed=is_needed)
    collector.wait(coordinator.collector._jobs)
    if raised:
        with pytest.raises(raised):
            coordinator.collector.tick()
        return
    assert coordinator.collector.supply(
        coordinator.connections[1], SAVED, is_needed=is_needed
    )
    assert list_requests(coordinator, 3)[-1].purpose == wire.STAGE
    assert coordinator.collector.list_copies() == []


def test_a_source_that_fails_does_not_condemn_the_copy(coordinator):
    coordinator.collector.supply(coordinator.connections[1], SAVED)
    coordinator.collector.receive(
        coordinator.connections[3], wire.Cancel(coordinator.sent[3][-1].token)
    )
    assert not coordinator.collector.supply(coordinator.connections[1], SAVED)
    coordinator.copy_store.copies = [SAVED]
    assert coordinator.collector.list_copies() == [SAVED]


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_whole_upload_outlives_its_site(is_whole, coordinator):
    coordinator.collector.supply(coordinator.connections[1], SAVED)
    coordinator.upload(
        3, coordinator.sent[3][-1].token, CONTENT if is_whole else CONTENT[:9]
    )
    coordinator.connections[3].dropped_for = "was killed"
    assert coordinator.collector.supply(coordinator.connections[1], SAVED) == is_whole


def test_a_download_begins_anew_if_another_step_is_needed(coordinator):
    coordinator.connections[3].saved = parse_ids("2a 4a")
    for checkpoint in parse_ids("2a 2a 4a"):
        coordinator.collector.supply(coordinator.connections[1], checkpoint)
    assert [request.step for request in list_requests(coordinator, 3)[1:]] == [2, 4]


def test_a_stop_does_not_wait_for_the_copy_of_a_silent_site(coordinator):
    def fall_silent(timeout):
        assert not gateway.server.get_absence(3)
        gateway.server.get_absence = lambda number: float(number == 3)

    gateway = coordinator.collector._gateway
    gateway.receive = fall_silent
    coordinator.collector.complete(should_stop=bool)
    assert list_requests(coordinator, 3)[-1].purpose == wire.LAST_COPY
    assert "step 2 is not copied" in coordinator.notes[-1]


def test_a_download_spares_the_best_step_and_tells_what_it_displaced(tmp_path):
    source = transfers.Source(packing.PackedFile(tmp_path), size=9)
    gateway = mock.Mock(record=Record(saved=parse_ids("1a 2a 3a")))
    connection = SiteConnection(0, 0, saved=parse_ids("1a 2b"))
    download = transfers.Download(gateway, connection, SAVED, source)
    download.advance()
    assert gateway.send.call_args.args[1].kept_step == 1
    download.receive(wire.AcceptCheckpoint(download.token, 9))
    download.receive(wire.Stored(download.token, parse_ids("1a 2a")))
    assert connection.saved == parse_ids("1a 2a")


@pytest.mark.parametrize(("replica", "room"), [(0, 2), (1, 1.9), (None, 2)])
def test_a_stage_is_saved_with_its_origin_even_on_a_tight_disk(
    replica, room, tmp_path, monkeypatch
):
    disk = mock.Mock(free=room * CONTENT.size)
    monkeypatch.setattr(site_link, "shutil", mock.Mock(disk_usage=lambda _: disk))
    site = Site(tmp_path, monkeypatch)
    kept = []
    site.store.adopt.side_effect = lambda *_, **__: kept.extend(
        tmp_path.rglob("stage-*")
    )
    site.hear(wire.OfferCheckpoint(7, *SAVED, [], replica, 1, "f"), *offer()[1:])
    site.store.adopt.assert_called_once_with(
        mock.ANY, "a", 1, is_from_other_replica=replica != 0
    )
    assert len(kept) == (room == 2)


def test_a_pin_of_another_history_or_cut_is_replaced(tmp_path):
    own = CheckpointStore(tmp_path / "own")
    pinned = CheckpointStore(tmp_path / "pinned")
    spec = mock.Mock()
    spec.job.store = mock.Mock(checkpoints=own, run=mock.Mock(path=tmp_path))
    sending = sender.CheckpointSender(mock.Mock(), spec, STAGE, print)
    for history, blocks in [("a", "1, 2"), ("b", "1, 2"), ("b", "2, 1")]:
        spec.meta = describe(0, blocks) | {"history": history}
        own.save(2, ARRAYS, spec.meta)
        sending._pin(wire.RequestCheckpoint(7, 2, history, wire.COPY, False, 0), pinned)
        assert pinned.metadata(2) == own.metadata(2)
        own.discard(2)


def test_an_upload_that_meets_a_full_disk_fails_without_blame(coordinator, monkeypatch):
    coordinator.collector.supply(coordinator.connections[1], SAVED)
    monkeypatch.setattr(packing.PackedFile, "append", mock.Mock(side_effect=OSError))
    coordinator.upload(3, coordinator.sent[3][-1].token)
    assert not coordinator.collector.supply(coordinator.connections[1], SAVED)
    assert not coordinator.connections[3].dropped_for


@pytest.mark.filterwarnings("ignore:.*is corrupt")
@pytest.mark.parametrize("model_step", [8, 4])
def test_a_copy_that_is_damaged_once_apart_does_not_count(tmp_path, model_step):
    copies = object.__new__(store.CopyStore)
    copies._run = run = RunDirectory(tmp_path)
    copies.checkpoints = CheckpointStore(run.checkpoints)
    copies._last = CheckpointStore(run.last_copy.checkpoints)
    for step in (6, 8):
        copies.checkpoints.save(step, {"x": np.ones(1)}, {"history": "a"})
    copies._refresh()
    copies.preserve_displaced(model_step)
    # The coordinator is killed here, and its next start ends the run once more.
    for folder in (copies.checkpoints.path(8), copies._last.path(8)):
        next(folder.rglob("_METADATA")).write_text("{}")
    copies._refresh()
    if model_step == 8:
        assert not copies.adopt_as_model(*parse_ids("8a"))
    copies.preserve_displaced(model_step)
    copies.checkpoints.discard_after(model_step)
    copies._refresh()
    assert copies.copies == parse_ids("6a")
