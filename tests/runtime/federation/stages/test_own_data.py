"""The first site of each replica may read data, and all held-out data counts."""

import shutil
from collections import Counter
from copy import replace
from pathlib import Path

import numpy as np
import pytest

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.stages.evaluation import HELD_OUT
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers import arrays
from diamond.runtime.failures import DataError, InvalidSchemeError, SetupError
from diamond.runtime.federation.coordinator.serving import choose_serving
from diamond.runtime.federation.coordinator.stages.questions import StageQuestions
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import Summary
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.federation.stages import batches
from diamond.runtime.federation.stages.message_schedule import EXAMPLES
from diamond.runtime.federation.stages.readers import open_own_data
from diamond.runtime.federation.stages.spec import plan_stages
from diamond.runtime.federation.state.changes import RestartError
from diamond.runtime.federation.state.record import Record
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import BOUND, TEXT, simulate, write_scheme
from tests.helpers.studies import Consortium

pytestmark = pytest.mark.usefixtures("fp64")
QUORUM = "consistency = local(every = 3); redundancy = quorum(members = 1)"
OTHER = "pack my box with five dozen liquor jugs. " * 31


def write_teams(folder, replicas=QUORUM, *, has_files=False, **settings):
    more = f"replicas over site {{ {replicas} }}"
    text = write_scheme(folder, mesh="site = 2; stage = 2", more=more, **settings)
    (folder / "words0.txt").write_text(TEXT)
    (folder / "words1.txt").write_text(OTHER)
    files = '"words{site}.txt"; partition = files'
    return text.replace('"words.txt"', files) if has_files else text


def find_hosted(text):
    return find_hosted_pipeline(load_text(text)[0])


def read(text, folder, site=0):
    return open_own_data(find_hosted(text), site, ReadOptions(folder), None)


def plan(text, description, own=None):
    run = RunDirectory(Path("no"))
    return plan_stages(find_hosted(text), Path(), run, description, no_log, own=own)


def gather(text, folder, record, described):
    """Lets sites describe their data in turn, and returns why any was dropped."""
    connections, dropped = {}, {}
    (folder / "sites").mkdir(exist_ok=True)
    about = load_text(text)[0], record, folder, 4, 4, no_log, connections
    questions = StageQuestions(*about, lambda x, why: dropped.update({x.site: why}))
    for site, value in described.items():
        connections[site] = SiteConnection(site, site)
        try:
            questions.take(connections[site], Summary(value), 0)
        except ValueError as error:
            dropped[site] = str(error)
        list(questions.iter_answers())
    return dropped


@pytest.mark.parametrize("order", [(0, 2), (2, 0)])
def test_a_copy_with_one_other_letter_is_refused(order, tmp_path):
    text, record = write_teams(tmp_path), Record()
    described = {0: read(text, tmp_path).description}
    (tmp_path / "words.txt").write_text(TEXT.replace("fox", "box", 1))
    described[2] = read(text, tmp_path, 2).description
    dropped = gather(text, tmp_path, record, {x: described[x] for x in order})
    assert [*dropped] == [2] and "give it a copy" in dropped[2]
    record.saved = [CheckpointId(3, "history")]
    dropped = gather(text, tmp_path, record, {2: described[0], 0: described[2]})
    assert [*dropped] == [0] and "than the run began with" in dropped[0]


def test_an_array_that_is_read_in_blocks_is_compared_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(arrays, "MAX_EAGER_BYTES", 2**16)
    text = """
        model mlp {}; data arrays { file = "x.npy"; targets = "y.npy"; batch = 4 }
    """
    data = load_text(text)[0].data
    hosted = find_hosted(write_teams(tmp_path))
    scheme = replace(hosted.scheme, data=data, model=None)
    x, digests = np.zeros((2**10, 2**9), np.float32), []
    np.save(tmp_path / "y.npy", np.arange(len(x)) % 2)
    for value in (0, 0, 1):
        x[70, 3] = value
        np.save(tmp_path / "x.npy", x)
        own = open_own_data(
            hosted._replace(scheme=scheme), 2, ReadOptions(tmp_path), None
        )
        assert own.data.fingerprint.files
        digests.append(own.description["files"])
    assert digests[0] == digests[1] != digests[2]


def test_a_first_site_without_data_is_told_why_it_needs_some(tmp_path):
    text = write_teams(tmp_path)
    (tmp_path / "words.txt").unlink()
    with pytest.raises(DataError, match=r"(?s)words.txt.*sites 0, 2 each need a copy"):
        read(text, tmp_path, 2)


def test_other_files_must_be_encoded_alike_and_then_stay(tmp_path):
    text, record = write_teams(tmp_path, has_files=True), Record()
    first, second = (read(text, tmp_path, site).description for site in (0, 2))
    odd = second | {"encoding": "other"}
    assert "tokenizer" in gather(text, tmp_path, record, {2: odd, 0: first})[2]
    assert not record.gathered
    assert not gather(text, tmp_path, record, {2: second, 1: None, 0: first})
    saved = replace(record, saved=[CheckpointId(3, "history")])
    assert not gather(text, tmp_path, saved, {2: second})
    assert "other data" in gather(text, tmp_path, saved, {2: first})[2]
    with pytest.raises(RestartError):
        gather(text, tmp_path, record, {2: first})


def test_all_machines_plan_alike_for_files_of_unequal_size(tmp_path):
    text = write_teams(tmp_path, "", has_files=True, steps="2 epochs")
    opened = [read(text, tmp_path, site) for site in (0, 2)]
    merged = batches.merge_descriptions([x.description for x in opened])
    remote, whole = plan(text, merged), open_scheme_data(load_text(text)[0], tmp_path)
    assert remote.num_steps == -(-2 * whole.num_examples // 8)
    for replica, own in enumerate(opened):
        study = plan(text, merged, own.data)
        assert (study.digest, study.meta) == (remote.digest, remote.meta)
        assert len(study.read_held_out()["x"]) == whole.counts[0].num_held_out
        expected = whole.datasets[replica].batch_at(7)
        np.testing.assert_equal(study.read_shard(14 + replica), expected)


@pytest.mark.parametrize("train", ["keep = best", "stop = patience"])
def test_metrics_of_different_replicas_are_never_compared(train, tmp_path):
    text = write_teams(tmp_path, has_files=True, train=f"evaluate = 3; {train}")
    with pytest.raises(InvalidSchemeError, match="other held-out examples"):
        check_site_scheme(load_text(text)[0], 4)
    check_site_scheme(load_text(text.replace(QUORUM, ""))[0], 4)


@pytest.mark.parametrize("count", [3, 4, 17, 101])
def test_the_evaluated_rows_cover_each_named_text(count):
    rows = batches.spread_rows(101, count, {"a": (0, 1), "b": (1, 98), "c": (99, 2)})
    assert len({*rows}) == count and rows[0] == 0 and rows[-1] >= 99
    assert np.diff(rows).max() <= 1 + 101 / max(count - 3, 1)


def write_default(folder, **settings):
    text = write_scheme(folder, **settings).replace("; held_out = 0.2", "")
    (folder / "words.txt").write_text(TEXT * 40)
    return text


def test_only_a_run_that_began_with_fewer_examples_leaves_some_out(tmp_path):
    text = write_default(tmp_path, steps=30, train="evaluate = 15")
    own = read(text, tmp_path)
    stored = {k: x for k, x in own.description.items() if k not in batches._NEWER_KEYS}
    for full in (plan(text, own.description, own.data), plan(text, stored, own.data)):
        np.testing.assert_equal(full.read_held_out(), own.data.held_out())
        np.testing.assert_equal(full.read_shard(5), own.data.batch_at(5))
        [warning] = full.budget.describe()
        assert "% of all bytes" in warning and "smaller `held_out`" in warning
    earlier = plan(text, own.description | {"evaluated": 24}, own.data)
    assert len(earlier.read_held_out()["x"]) == 24
    note, _ = earlier.budget.describe()
    assert f"evaluates 24 of {len(own.data.held_out()['x'])}" in note


def test_a_run_is_not_warned_of_evaluations_at_its_ends_that_cost_less(tmp_path):
    text = write_default(tmp_path, steps=100)
    own = read(text, tmp_path)
    assert not [*plan(text, own.description, own.data).budget.describe()]


@pytest.mark.slow
def test_a_run_sends_the_planned_bytes_and_evaluates_all_examples(
    tmp_path, monkeypatch
):
    def count_and_send(link, message):
        sent[getattr(message, "topic", message.kind)] += message.num_bytes
        send(link, message)

    sent, send = Counter(), MeteredLink.send
    monkeypatch.setattr(MeteredLink, "send", count_and_send)
    text = write_default(tmp_path, steps=31, train="evaluate = 16")
    study = Consortium(tmp_path, text, monkeypatch)
    shutil.move(tmp_path / "words.txt", tmp_path / "site0")
    study.train()
    size = sent[HELD_OUT] + sent[EXAMPLES]
    training = sent["activations"] + sent["gradients"] + sent["batch"]
    own = read(text, tmp_path / "site0")
    planned = plan(text, own.description, own.data).budget.count_uploads()
    count = -(-len(own.data.held_out()["x"]) // planned.rows)
    assert size == pytest.approx(count * planned.microbatch, rel=0.01)
    assert training == pytest.approx(planned.training, rel=0.01)
    [agreed] = summarize_audit(study.site_dir(0))["agreed"]
    assert f"codec, to site 1: {format_bytes(sent[HELD_OUT] // 2)}" in agreed["text"]
    study.text = text.replace("steps = 31", "steps = 48").replace("evaluate = 16", "")
    each = sent.pop(HELD_OUT) // 2
    study.train_again()
    assert sent[HELD_OUT] == each
    assert len(summarize_audit(study.site_dir(0))["agreed"]) == 2


def train_teams(text, folder, monkeypatch, names):
    """Trains with one file at the first site of each replica."""
    study = Consortium(folder, text, monkeypatch, 4)
    for site, name in zip(("site0", "site2"), names, strict=True):
        shutil.copy(folder / name, folder / site)
        shutil.copy(folder / name, folder / "all")
    study.train(num_hosts=4)
    return study


@pytest.mark.slow
def test_copies_of_the_data_give_the_bits_of_one_source(tmp_path, monkeypatch):
    text = write_teams(tmp_path)
    study = train_teams(text, tmp_path, monkeypatch, ["words.txt"] * 2)
    # A quorum compiles the update differently, so the run with one source has it too.
    monkeypatch.setattr("tests.helpers.stages.check_stages", lambda hosted: None)
    simulate(text, tmp_path, tmp_path / "launched")
    tensors = (
        dict(read_run(x).tensors) for x in (study.run_dir, tmp_path / "launched")
    )
    np.testing.assert_equal(*tensors)
    [agreed] = summarize_audit(study.site_dir(2))["agreed"]
    assert "examples consist of, to site 3" in agreed["text"]


@pytest.mark.slow
def test_replicas_with_other_files_equal_the_mesh_engine(tmp_path, monkeypatch):
    rule = (
        "consistency = local(every = 3); centralization = allreduce(weights = examples)"
    )
    # The first sites have only their files and the frozen embedding.
    weak = {"pipeline": "blocks = [0, 2]", "train": "adapt = lora(rank = 2)"}
    text = write_teams(tmp_path, rule, has_files=True, **weak)
    study = train_teams(text, tmp_path, monkeypatch, ["words0.txt", "words1.txt"])
    study.simulate()
    served = read_run(study.run_dir).tensors
    for name, tensor in read_run(tmp_path / "all" / "run").tensors.items():
        np.testing.assert_allclose(served[name], tensor, 0, BOUND)


def test_a_new_cut_leaves_out_the_files_of_a_replica_but_adds_none(tmp_path):
    text = write_teams(tmp_path, "", has_files=True)
    first, second = (read(text, tmp_path, site).description for site in (0, 2))
    study = plan(text, batches.merge_descriptions([first, second, second]))
    assert len(study.session.task.site_examples) == 2
    larger = text.replace("site = 2", "site = 4")
    record = Record(gathered={"summary": [study.description, None]}, meta=study.meta)
    with pytest.raises(SetupError, match="files of 3 replicas"):
        choose_serving(load_text(larger)[0], 8).adopt(record, tmp_path)


def test_the_warning_of_the_cost_names_the_parameters(tmp_path):
    more = "replicas over site { consistency = local(every = 200) }"
    text = write_default(
        tmp_path,
        mesh="site = 2; stage = 2",
        more=more,
        steps=200,
        train="evaluate = 40",
    )
    budget = plan(text, read(text, tmp_path).description).budget
    [warning] = budget.describe()
    size = format_bytes(budget.count_uploads().parameters)
    assert f"with {size} of parameters" in warning
