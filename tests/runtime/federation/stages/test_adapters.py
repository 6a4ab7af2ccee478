"""Every stage ends with all adapters, and exports them as the coordinator does."""

import json
import shutil
from unittest import mock

import numpy as np
import pytest

import diamond
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.load import load_text
from diamond.runtime.base.storage.run_layout import STAGE
from diamond.runtime.base.storage.sites import FIRST_STEP
from diamond.runtime.cli.next_steps import print_next_steps
from diamond.runtime.extensions.external_models.pretrained.fetching import fetch_base
from diamond.runtime.extensions.external_models.pretrained.pins import read_pin
from diamond.runtime.failures import DataError
from diamond.runtime.federation.copies.adapters import AdapterStore
from diamond.runtime.federation.disclosure import summary
from diamond.runtime.federation.disclosure.stages import (
    count_sent_bytes,
    list_stage_disclosures,
)
from diamond.runtime.federation.disclosure.summary import summarize_stage
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.federation.stages.adapters import list_adapters
from diamond.runtime.inference import sample
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.model_folders import split_weights, write_chat_project
from tests.helpers.stand_in_hub import serve_hub
from tests.helpers.studies import Consortium
from tests.runtime.federation.stages.test_model_writer import (
    STAGES,
    open_study,
    write_scheme,
)


@pytest.mark.slow
def test_a_friend_exports_what_the_coordinator_does(tmp_path, monkeypatch, capsys):
    author = tmp_path / "author"
    author.mkdir()
    data = 'chats { files = "c.jsonl"; batch = 2; template = "own.jinja" }'
    text = write_chat_project(author, STAGES, data=data)
    split_weights(author / "base")
    template = "sky " + (author / "base/chat_template.jinja").read_text()

    def export_from(run_dir, name, **options):
        to = run_dir.parent / "exports" / name
        shutil.rmtree(to.parent, ignore_errors=True)
        to.parent.mkdir()
        diamond.export(run_dir, to, **options)
        return {x.name: x.read_bytes() for x in to.parent.rglob("*") if x.is_file()}

    def compare_exports(name, **options):
        files = export_from(group.site_dir(1), name, **options)
        assert files == export_from(group.run_dir, name, **options)
        return files

    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        model = hub.publish("owner/model", author / "base")
        overrides = [f'train.pretrained="{model}"', "train.adapt=lora(base = nf4)"]
        text = str(load_text(text, overrides=overrides)[0])
        group = Consortium(tmp_path, text, monkeypatch)
        shutil.copy(author / "c.jsonl", tmp_path / "site0")
        for folder in (tmp_path, tmp_path / "site0"):
            (folder / "own.jinja").write_text(template)
        group.train()
        shutil.rmtree(tmp_path / "cache")
        hub.downloads.clear()
        files = compare_exports("a.gguf", adapter=True)
        assert files["a.gguf.jinja"].decode() == template
        compare_exports("peft", adapter=True)
        assert not hub.downloads
        compare_exports("tuned")
        compare_exports("tuned", merge_into="rounded")
    assert summarize_audit(group.site_dir(1))["sent"]["send model"]["messages"] == 1
    print_next_steps(group.site_dir(1))
    assert f"export {group.site_dir(1)} --adapter" in capsys.readouterr().err


@pytest.fixture(scope="module")
def spec(tmp_path_factory):
    root = tmp_path_factory.mktemp("site") / "project"
    return open_study(root, write_scheme(root))


def open_store(spec, step, history="a"):
    unknown = dict.fromkeys(["loss", "steps_per_second", "best_step"])
    finish = protocol.Finish(
        steps=step, metrics={}, evaluations=[], history=history, **unknown
    )
    return AdapterStore(spec, finish)


def make_answer(spec, value=1, **fields):
    layouts = list_adapters(spec).values()
    about = {"inputs": {}, "base": read_pin(spec.job.store.run.path)} | fields
    arrays = [np.full(shape, value, dtype) for dtype, shape in layouts]
    return protocol.Model([*arrays, np.frombuffer(json.dumps(about).encode(), "u1")])


def test_a_site_has_the_adapters_of_the_latest_end(spec):
    run_dir = spec.job.store.run.path
    inputs = {"tokenizer": "theirs", "imported_origin": "/elsewhere"}
    # After a rollback, a run may end at the same step again, or at an earlier one.
    for value, (step, history) in enumerate([(2, "a"), (2, "b"), (1, "c")]):
        store = open_store(spec, step, history)
        assert not store.is_complete()
        store.save(make_answer(spec, value, inputs=inputs))
        assert store.is_complete()
        run = read_run(run_dir)
        assert run.step == step
        assert (run.tensors["blocks.1.mlp.up.adapter.b"] == value).all()
    assert run.read_preprocessing().keys() == {"tokenizer", "pretrained_origin"}
    spec.job.store.checkpoints.save(3, {"x": np.zeros(1)}, {STAGE: 0})
    with pytest.warns(UserWarning, match="adapters of step 1, and the run has gone on"):
        read_run(run_dir)


def test_a_site_refuses_what_the_scheme_has_not_trained(spec):
    *arrays, about = make_answer(spec).arrays
    for answer in (
        protocol.Bye(),
        protocol.Model([*arrays[1:], about]),
        protocol.Model([*arrays, about[1:]]),
        make_answer(spec, inputs=[]),
        make_answer(spec, base={}),
    ):
        with pytest.raises(protocol.PolicyError):
            open_store(spec, 9).save(answer)
    assert 9 not in spec.job.store.run.final_model.list_saved_steps()


def test_the_consent_names_the_adapters(spec):
    text = summarize_stage(spec, 1, "example.org:1", ())
    assert "every site gets all adapters at the end: 1.56 KiB" in text


def test_the_consent_counts_the_copy_of_the_last_step(spec, monkeypatch):
    monkeypatch.setattr(summary, "_count_seconds", lambda *_: 90)
    text = summary._describe_upload(spec, 1, mock.Mock(copies=(0, 60)), has_copies=True)
    total = count_sent_bytes(spec, 1) + 3 * summary.count_copy_bytes(spec, 1)
    assert f"or {format_bytes(total)} with all copies" in text


def test_the_consent_to_other_data_counts_only_its_steps(spec, monkeypatch):
    both_rounds = count_sent_bytes(spec, 1)
    monkeypatch.setitem(spec.description, FIRST_STEP, 1)
    assert count_sent_bytes(spec, 1) < both_rounds
    steps = "1 step on other data, after step 1"
    assert f"in each of up to {steps}:" in list_stage_disclosures(spec, 1)
    assert steps in " ".join(summarize_stage(spec, 1, "example.org:1", ()).split())


def test_sample_downloads_a_large_base_only_if_asked(tmp_path, monkeypatch):
    root = tmp_path / "project"
    text = str(write_scheme(root))
    monkeypatch.setattr(sample, "MAX_UNASKED_BYTES", 100)
    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        model = hub.publish("owner/model", root / "base")
        scheme, _ = load_text(text, overrides=[f'train.pretrained="{model}"'])
        fetch_base(scheme, root, print)
        spec = open_study(root, scheme)
        open_store(spec, 2).save(make_answer(spec, inputs=spec.session.inputs))
        (root / str(model) / "1.safetensors").unlink()
        shutil.rmtree(tmp_path / "cache")
        hub.downloads.clear()
        with pytest.raises(DataError, match=r"would download .* --stay") as refusal:
            diamond.sample(root / "run", "sky", 1)
        checkpoint = root / "run/final-model/checkpoints/step-00000002"
        assert str(checkpoint) in str(refusal.value) and not hub.downloads
        assert diamond.sample(checkpoint, "sky", 0) == "sky"
        assert hub.downloads
