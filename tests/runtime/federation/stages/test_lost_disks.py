"""A served pipeline goes on from the coordinator's copy, also with other stages."""

import contextlib
import math
import re
import shutil
import signal
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.training.saving.saved_weights import read_weights
from diamond.runtime.failures import RunInterruptedError, SetupError
from diamond.runtime.federation.coordinator import serve
from diamond.runtime.federation.coordinator.stages import transport
from diamond.runtime.federation.copies.store import CopyStore
from diamond.runtime.federation.messages.protocol import Leave, SiteDone
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.federation.site.leaving import LeavingLink
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import ADAM, BOUND, simulate, write_scheme
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill

pytestmark = pytest.mark.usefixtures("fp64")
LORA = "adapt = lora(rank = 2); average = ema(decay = 0.9); checkpoint = 2"


class Group(Consortium):
    """A study in which a killed site loses its disk, and is invited again."""

    def __init__(self, folder, monkeypatch, num_sites=None, **settings):
        text = write_scheme(folder, **settings)
        super().__init__(folder, text, monkeypatch, num_sites)
        for name in ("all", "site0"):
            shutil.copy(folder / "words.txt", folder / name)
        write, self.signals, self.former = CopyStore.write, [], {}

        def write_and_tell(copy_store, uploads, tokenizer, **options):
            write(copy_store, uploads, tokenizer, **options)
            self.coordinator.note(f"has copy {uploads[0].checkpoint.step}.")

        monkeypatch.setattr(CopyStore, "write", write_and_tell)
        recording = partial(contextlib.nullcontext, self.signals)
        monkeypatch.setattr(serve, "record_stop_signals", recording)

    def after_copy(self, site, step, action=lambda: None):
        """Holds a site's training thread in the next step until `step` is copied."""
        wait = partial(self.coordinator.wait_for, f"has copy {step}.")
        self.sites[site].at[step + 1] = lambda: wait() or action()

    def join_until_done(self, site, policy=None):
        while True:
            try:
                return self.join(site)
            except KilledError:
                self.site_dir(site).rename(self.folder / f"lost{site}")
                self.former[site] = self.invitations.pop(site)
            except SetupError as error:
                if "join again to see it" not in str(error):
                    raise

    def stop_at(self, step, **options):
        self.coordinator.at[step] = lambda: self.signals.append(signal.SIGINT)
        with pytest.raises(RunInterruptedError):
            self.serve(**options)
        self.signals.clear()

    def list_starts(self):
        return [x["step"] for x in iter_events(self.run_dir, ["begun"])]

    def assert_equal_to_launch(self, text, bound=0.0):
        launched = simulate(text, self.folder / "all", self.folder / "all" / "run")
        step = read_run(self.run_dir).step
        expected = read_weights(launched.job.store.checkpoints, step)
        found = read_weights(CheckpointReader(self.run_dir / "checkpoints"), step)
        assert found.keys() == expected.keys()
        for name, array in expected.items():
            np.testing.assert_allclose(found[name], array, 0, bound, err_msg=name)


@pytest.mark.slow
def test_lora_keeps_its_bits_although_each_site_loses_its_disk(tmp_path, monkeypatch):
    def look_and_return():
        run = read_run(group.run_dir)
        assert (run.step, "embed" in run.tensors) == (6, True)
        # The machine that was replaced has its key and a checkpoint, but no way in.
        (tmp_path / "site2").mkdir()
        group.sites.append(group.sites[1])
        (tmp_path / "lost1").rename(group.site_dir(2))
        group.invitations[2] = group.former[1]
        with pytest.raises(RefusedError, match="revoked or replaced"):
            group.join(2)

    group = Group(tmp_path, monkeypatch, train=LORA, steps=9)
    group.after_copy(1, 2, kill)
    group.after_copy(0, 4, kill)
    group.after_copy(0, 6, look_and_return)
    group.train()
    assert group.list_starts() == [0, 2, 4]
    assert group.coordinator.count("from the copy") == 2
    group.assert_equal_to_launch(group.text)
    audit = summarize_audit(group.site_dir(1))
    text = audit["agreed"][0]["text"]
    [size] = re.findall(r"may pass on to another site: ([\d.]+) KiB each", text)
    sent = audit["sent"]["copy"]
    assert 1024 * float(size) == pytest.approx(sent["bytes"] / sent["messages"], 0.02)
    assert 2 <= audit["sent"]["copy"]["messages"] <= 3


@pytest.mark.slow
def test_with_rare_copies_all_go_back_to_an_old_one(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, train=LORA, steps=10)
    group.after_copy(0, 2)
    group.sites[1].at[9] = kill
    group.train(copy_every=math.inf)
    assert group.list_starts() == [0, 2]
    assert group.coordinator.count("has copy") == 2  # The second is of the last step.
    group.assert_equal_to_launch(group.text)


def test_another_round_needs_no_directory_of_a_site(tmp_path, monkeypatch):
    group = Group(
        tmp_path, monkeypatch, train=LORA, steps=5, optimizer="adam(lr = 0.01)"
    )
    group.train(copy_every=math.inf)
    assert read_status(group.run_dir).state == "finished"
    shutil.rmtree(group.site_dir(1))
    del group.invitations[1]
    group.text = group.text.replace("steps = 5", "steps = 7")
    group.train_again()
    assert group.list_starts() == [0, 5]
    group.assert_equal_to_launch(group.text)


@pytest.mark.slow
def test_an_offloaded_optimizer_is_copied_and_brought_back(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, train=f"{LORA}; offload = optimizer", steps=5)
    group.after_copy(1, 2, kill)
    group.train()
    assert group.list_starts() == [0, 2]
    group.assert_equal_to_launch(group.text.replace("; offload = optimizer", ""), BOUND)


@pytest.mark.slow
def test_a_damaged_copy_gives_way_to_the_one_before(tmp_path, monkeypatch):
    def damage_and_kill():
        files = group.run_dir.glob("checkpoints/step-00000004/**/c/**/0")
        (file := max(filter(Path.is_file, files))).write_bytes(
            b"x" + file.read_bytes()[1:]
        )
        kill()

    group = Group(tmp_path, monkeypatch, train=LORA, steps=9)
    group.after_copy(0, 2)
    group.after_copy(1, 4, damage_and_kill)

    def join_and_accept_loss():
        # At the first invitation, the copy of step 4 still seemed to be whole.
        with pytest.raises(RefusedError, match="--give-up 3-4"):
            group.join_until_done(1)
        del group.invitations[1]
        return group.join(1)

    futures = [*group.start_sites(sites=[0]), group.start(join_and_accept_loss)]
    group.serve()
    assert [x.result(PATIENCE).steps for x in futures] == [9, 9]
    assert group.list_starts()[-1] == 2
    assert group.coordinator.count("step 4 is corrupt") == 1
    group.assert_equal_to_launch(group.text)


@pytest.mark.slow
def test_a_stopped_run_goes_on_with_a_third_stage(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, 3, layers=3, model="tied = true", steps=9)
    text, futures = group.text, group.start_sites(sites=[0, 1])
    group.stop_at(3)
    step = read_run(group.run_dir).step
    group.text = text.replace("stage = 2", "stage = 3")
    group.coordinator.notes.clear()
    futures += group.start_sites(sites=[2])
    group.serve()
    assert [x.result(PATIENCE).steps for x in futures] == [9] * 3
    assert group.list_starts() == [0, step] and step >= 3
    group.assert_equal_to_launch(text, BOUND)


@pytest.mark.slow
def test_a_site_that_leaves_has_its_last_step_copied_first(tmp_path, monkeypatch):
    def send_and_leave(link, message):
        if isinstance(message, SiteDone) and message.loss and leaves:
            send(link, leaves.pop())
        send(link, message)

    group, send, leaves = Group(tmp_path, monkeypatch), LeavingLink.send, [Leave()]
    monkeypatch.setattr(LeavingLink, "send", send_and_leave)
    monkeypatch.setattr(transport, "PAUSE_COPY_SECONDS", math.inf)
    group.train()
    (_, step), notes = group.list_starts(), "".join(group.coordinator.notes)
    assert f"has copy {step}." in notes.partition("site 1 was stopped")[0]


@pytest.mark.slow
def test_a_pipeline_gains_a_replica_and_an_average(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, 4, steps=12, train="checkpoint = 2")
    futures = group.start_sites(sites=[0, 1])
    group.stop_at(2)
    step = read_run(group.run_dir).step
    text = group.text.replace("stage = 2", "site = 2; stage = 2")
    text = text.replace("checkpoint = 2", "checkpoint = 2; average = ema(decay = 0.9)")
    group.text = text + "replicas over site { include full_link }"
    group.coordinator.notes.clear()
    futures += group.start_sites(sites=[2, 3])
    group.after_copy(3, 8, kill)
    group.serve(num_hosts=4, may_change=True)
    assert [x.result(PATIENCE).steps for x in futures] == [12] * 4
    assert group.list_starts() == [0, step, 8]
    losses = [np.mean(x["losses"]) for x in iter_events(group.run_dir, ["met"])]
    assert max(losses[step:]) < losses[0]


@pytest.mark.slow
def test_the_best_step_outlives_a_stage_that_trains_nothing(tmp_path, monkeypatch):
    # The worst loss counts as the best, so that the result is an early step.
    train = f"{LORA}; evaluate = 2; keep = best(better = higher)"
    group = Group(
        tmp_path, monkeypatch, train=train, pipeline="blocks = [2, 0]", steps=9
    )
    group.after_copy(0, 2)
    group.after_copy(0, 4)
    group.after_copy(1, 6, kill)
    assert group.train().best_step == read_run(group.run_dir).step == 2
    assert group.list_starts() == [0, 6]
    status = read_status(group.run_dir)
    assert (status.state, status.copy) == ("finished", None)


@pytest.mark.parametrize("keep", ["", "evaluate = 2; keep = best(better = higher)"])
@pytest.mark.slow
def test_a_finished_model_outlives_later_copies(keep, tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, train=f"{LORA}\n{keep}", steps=2)
    group.train()
    group.text = group.text.replace("steps = 2", "steps = 9")
    group.after_copy(0, 4)
    group.after_copy(1, 6, kill)
    group.train_again()
    assert read_run(group.run_dir).step == (2 if keep else 9)
    assert read_run(group.run_dir / "checkpoints/step-00000002").step == 2
    assert len([*group.run_dir.glob("checkpoints/frozen-*")]) == 1
    assert not [*group.site_dir(0).glob("sites/leaving/*")]


@pytest.mark.parametrize(
    ("rule", "lost"),
    [
        ("", (0, 1)),
        ("include full_link", (2, 3)),
        ("consistency = local(every = 2); redundancy = quorum(members = 1)", (0, 1)),
    ],
    ids=["synchronous", "queued", "quorum"],
)
@pytest.mark.slow
def test_a_finished_run_goes_on_without_a_teams_disks(
    rule, lost, tmp_path, monkeypatch
):
    replicas = f"replicas over site {{ {rule} }}"
    settings = {"mesh": "site = 2; stage = 2", "more": replicas, "train": LORA}
    group = Group(tmp_path, monkeypatch, 4, steps=4, **settings)
    shutil.copy(tmp_path / "words.txt", tmp_path / "site2")
    # With a constant rate, the first steps do not depend on the run's length.
    group.text = group.text.replace(ADAM, "adam(lr = 0.01)")
    group.train(num_hosts=4)
    for site in lost:
        shutil.rmtree(group.site_dir(site))
        del group.invitations[site]  # The key of the used one was on that disk.
    group.text = group.text.replace("steps = 4", "steps = 12")
    group.coordinator.notes.clear()
    assert group.train(num_hosts=4).steps == read_run(group.run_dir).step == 12
    assert group.list_starts() == [0, 4]
    assert [group.sites[x].count("fetching this stage") for x in lost] == [1, 1]
    if not rule:
        group.assert_equal_to_launch(group.text, BOUND)
