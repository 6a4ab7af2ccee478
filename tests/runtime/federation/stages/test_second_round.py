"""Served stages go on with other data, or start from the adapters of another run."""

import re
import shutil
from functools import partial
from unittest import mock

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.actors.decisions import Decisions
from diamond.runtime.actors.journal import Journal
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.core.data.place import BatchSize, Place
from diamond.runtime.core.training.metrics import RESTARTS_COMPARISON
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.federation.messages.protocol import DeclinedError
from diamond.runtime.federation.stages.new_data import begin_epoch_at, report_new_data
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.model_folders import (
    make_tensors,
    split_weights,
    write_chat_model,
    write_chat_project,
    write_folder,
)
from tests.helpers.peft_folders import write_peft_folder
from tests.helpers.studies import PATIENCE, Consortium

STAGES = "mesh { site = 2 }\nparallelism { pipeline(microbatches = 1) over site }"


def open_group(folder, monkeypatch, train, **config):
    write_chat_project(folder, STAGES)
    write_folder(folder / "base", **config)
    file = folder / "chat.diamond"
    file.write_text(
        file.read_text().replace("adapt = lora(rank = 1); steps = 2", train)
    )
    group = Consortium(folder, str(diamond.load(file)), monkeypatch)
    for site in ("site0", "site1"):
        shutil.copytree(folder / "base", folder / site / "base")
    give_chats(group, 25)
    return group


def give_chats(group, count):
    lines = (group.folder / "c.jsonl").read_text().splitlines(keepends=True)
    (group.folder / "site0/c.jsonl").write_text("".join(lines[:count]))
    group.coordinator.notes.clear()


@pytest.mark.slow
def test_a_finished_run_counts_its_epochs_anew_on_other_chats(tmp_path, monkeypatch):
    # The worst loss counts as the best, so the first round's would win a comparison.
    train = "adapt = lora(rank = 1); steps = 1 epoch; evaluate = 3"
    train += "; keep = best(better = higher); allow = [new_split]"
    group = open_group(tmp_path, monkeypatch, train)
    give_chats(group, 10)
    assert group.train().steps == 3
    give_chats(group, 15)
    result = group.train(may_change=True)
    assert (result.steps, result.best_step) == (8, 6)
    assert read_run(group.run_dir).step == 6
    assert group.coordinator.count("other data for 5 steps, up to step 8")
    assert all("changed since this site last agreed" in x for x in group.shown[-2:])


@pytest.mark.slow
def test_a_split_by_content_outlasts_a_second_round(tmp_path, monkeypatch):
    group = open_group(tmp_path, monkeypatch, "adapt = lora(rank = 1); steps = 1 epoch")
    group.text = re.sub(r"(split *= )position", r"\1content", group.text)
    give_chats(group, 10)
    assert group.train().steps == 4
    give_chats(group, 15)
    assert group.train(may_change=True).steps > 4


@pytest.mark.slow
def test_a_split_by_position_is_not_drawn_anew_unasked(tmp_path, monkeypatch):
    group = open_group(tmp_path, monkeypatch, "adapt = lora(rank = 1); steps = 1 epoch")
    give_chats(group, 10)
    assert group.train().steps == 3
    give_chats(group, 15)

    def join_again(site):
        with pytest.raises(DeclinedError):  # It waits, and then gets another scheme.
            group.join(site)
        return group.join(site)

    sites = [group.start(partial(join_again, site)) for site in range(2)]
    with pytest.raises(SetupError, match=r"split anew.*new_split"):
        group.serve(may_change=True)
    group.text = group.text.replace("train {", "train { allow = [new_split]")
    assert group.serve(may_change=True).steps == 8
    assert [site.result(PATIENCE).steps for site in sites] == [8, 8]


@pytest.mark.slow
def test_a_branch_with_other_chats_equals_the_run_that_goes_on(tmp_path, monkeypatch):
    group = open_group(
        tmp_path, monkeypatch, "adapt = lora; steps = 0.25 epochs; allow = [new_split]"
    )
    assert group.train().steps == 2
    folders = [group.run_dir, group.site_dir(0), group.site_dir(1)]
    origins = [shutil.copytree(x, x.with_name("origin")) for x in folders]
    give_chats(group, 15)
    expected = group.train(may_change=True)
    for folder in folders:
        shutil.rmtree(folder)
    give_chats(group, 15)
    group.invitations.clear()
    own, *others = (origin / "checkpoints/step-00000002" for origin in origins)
    sites = [
        group.start(partial(group.join, site, branch_from=checkpoint))
        for site, checkpoint in enumerate(others)
    ]
    result = group.serve(may_change=True, branch_from=own)
    assert [site.result(PATIENCE).steps for site in sites] == [4, 4]
    assert result.metrics == expected.metrics


@pytest.mark.slow
def test_sites_fetch_the_adapters_and_share_the_rows_of_a_tied_head(
    tmp_path, monkeypatch
):
    lora = 'lora(rank = 7, start = "peft", tokens = [6, 2], dropout = 0.25)'
    train = f"adapt = {lora}; optimizer = sgd(lr = 0.01); steps = 2"
    group = open_group(tmp_path, monkeypatch, train, tie_word_embeddings=True)
    write_peft_folder(tmp_path / "peft")
    for file in (tmp_path / "site1/base").glob("*.j*"):
        file.unlink()  # These come over the same connection.
    group.train()
    assert sum("starts from adapters of" in text for text in group.shown) == 2
    file = tmp_path / "chat.diamond"
    file.write_text(file.read_text().replace(STAGES, ""))
    diamond.run(diamond.load(file), tmp_path / "alone", tmp_path, progress=False)
    served = read_run(group.run_dir).tensors
    for name, expected in read_run(tmp_path / "alone").tensors.items():
        np.testing.assert_allclose(served[name], expected, atol=1e-5, err_msg=name)


def test_a_site_with_other_adapters_is_refused(tmp_path, monkeypatch):
    group = open_group(tmp_path, monkeypatch, 'adapt = lora(start = "peft")')
    write_peft_folder(tmp_path / "peft")
    write_peft_folder(tmp_path / "site1/peft", lora_alpha=1)
    group.start_sites(sites=[1])
    with pytest.raises(SetupError, match="differs from the adapters that the run"):
        group.serve()


def test_the_stage_with_the_head_refuses_an_untrained_end_token(tmp_path, monkeypatch):
    text, tensors = write_chat_project(tmp_path, STAGES), make_tensors()
    tensors["lm_head.weight"][2] = tensors["lm_head.weight"][-1] * 1.01
    write_chat_model(tmp_path / "base", tensors=tensors)
    group = Consortium(tmp_path, text, monkeypatch)
    for site in "site0", "site1":
        split_weights(shutil.copytree(tmp_path / "base", tmp_path / site / "base"))
    split_weights(tmp_path / "base", kept="0")  # The coordinator lacks the head.
    give_chats(group, 25)
    group.start_sites(sites=[0])
    with pytest.raises(InvalidSchemeError, match="untrained_end"):
        group.serve()


def test_the_last_step_on_the_old_data_is_not_evaluated_on_the_new(tmp_path):
    scheme, _ = load_text(
        "model mlp { width = 8 }; data digits { batch = 8 }; mesh { site = 2 }\n"
        "replicas over site {}; train { steps = 9; evaluate = 3; keep = best }"
    )

    def list_made_up(journal):
        decisions = Decisions(journal.make_controller([3, 6], {}), num_shards=1)
        plan = partial(decisions.plan, makes_up_evaluation=True)
        return [step for step in (3, 6) if plan(step, step).evaluates]

    open_journal = partial(Journal, RunDirectory(tmp_path), scheme, 8, mock.Mock())
    with open_journal(resume_step=3) as journal:
        journal.metrics_log.write({"step": 3, "changed": [], RESTARTS_COMPARISON: True})
        assert list_made_up(journal) == [6]
    with open_journal(resume_step=6) as journal:
        assert list_made_up(journal) == [6]


def test_the_first_epoch_of_other_data_has_each_row_once():
    rows = np.arange(21)
    data = ArrayDataset({"x": rows}, rows, rows[:0], 3, 0, None, Fingerprint({}))
    data = begin_epoch_at(5, data, Place([BatchSize(0, 2, 1), BatchSize(4, 3, 1)]))
    seen = np.concatenate([data.batch_at(step)["x"] for step in range(5, 12)])
    assert sorted(seen) == list(rows)


@pytest.mark.parametrize(("decay_steps", "is_told"), [(10, True), (30, False)])
def test_a_rate_that_has_decayed_is_named(decay_steps, is_told):
    session = mock.Mock()
    session.scheme.train.steps = 30
    session.make_rate_reader.return_value = lambda step: max(1 - step / decay_steps, 0)
    notes = []
    report_new_data(session, 10, notes.append)
    assert ("has decayed to 0," in notes[-1]) == is_told
