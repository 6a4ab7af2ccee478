"""A served language model goes on with longer or shorter rows under `--change`."""

import json
import shutil
from functools import partial

import pytest

import diamond
from diamond.dsl.load import load_stored
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.data.corpus.places import SourcePlaces
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.state.growth import check_changes
from diamond.runtime.federation.state.record import read_record
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.resuming import assert_like_mesh, list_changes
from tests.helpers.stages import TEXT
from tests.helpers.stand_in_hub import serve_hub
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill
from tests.runtime.federation.stages import test_fetched_base
from tests.runtime.federation.stages.test_fetched_base import REPLICAS, STAGES
from tests.runtime.federation.stages.test_lost_disks import LORA, Group
from tests.runtime.federation.stages.test_second_round import give_chats, open_group

pytestmark = pytest.mark.filterwarnings("ignore:D153")
CHATS = 'data chats { files = "a.jsonl" }'
LEARNED = "positions = learned; context"
PRIVATE = "train { privacy = private(epsilon = 1.0, delta = 1e-5, clip = 1.0) }"


def describe(model, rest=CHATS):
    text = f"model transformer {{ {model} }}\n{rest}"
    return describe_run(load_stored(text), "mesh", {})


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("context = 32", "context = 64", None),
        ("context = 64", "context = 32", None),
        (f"{LEARNED} = 32; max_positions = 64", f"{LEARNED} = 64", None),
        (f"{LEARNED} = 64", f"{LEARNED} = 32; max_positions = 64", None),
        (f"{LEARNED} = 64", f"{LEARNED} = 32", "add `max_positions = 64`"),
        (f"{LEARNED} = 32", f"{LEARNED} = 64", "has learned 32 positions"),
        ("context = 32", "context = 64; layers = 7", "or start anew"),
    ],
)
def test_the_context_may_change_unless_a_weight_depends_on_it(old, new, problem):
    check = partial(check_changes, describe(old), describe(new), "start anew")
    if problem is None:
        check()
        return
    with pytest.raises(SetupError, match=problem):
        check()


def test_the_rows_of_chats_may_change_but_not_under_privacy():
    old, new = (CHATS.replace("}", f"; context = {x} }}") for x in (32, 64))
    check_changes(describe("context = 64", old), describe("context = 64", new), "")
    with pytest.raises(SetupError, match="different scheme"):
        check_changes(*(describe("", f"{x}\n{PRIVATE}") for x in (old, new)), "")


def test_a_refused_tuning_is_told_how_to_keep_its_adapters():
    tuned = f"{CHATS}\ntrain {{ adapt = lora }}"
    with pytest.raises(SetupError, match=r"`start`.*`export --adapter`"):
        check_changes(describe("", tuned), describe("layers = 7", tuned), "")


def resize(text, context, steps):
    """Returns a scheme of 2 steps on rows of 8 tokens with other figures."""
    assert "context = 8" in text and "steps = 2" in text
    text = text.replace("context = 8", f"context = {context}")
    allow = "; allow = [new_split]" * (context != 8)
    return text.replace("; steps = 2", f"; steps = {steps}{allow}")


@pytest.fixture
def no_places(monkeypatch):
    """Has the mesh know only the sizes of its earlier batches, as a served run does."""
    monkeypatch.setattr(SourcePlaces, "describe", lambda self, index: {})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D053")
@pytest.mark.usefixtures("fp64", "no_places")
def test_stages_equal_the_mesh_under_a_smaller_context(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, train=LORA, steps=2)
    first = group.text
    group.train()
    group.text = resize(first, 4, steps=5)
    with pytest.raises(SetupError, match="accept the change with --change"):
        group.serve()
    group.coordinator.notes.clear()
    group.train(may_change=True)
    assert group.list_starts() == [0, 2]
    assert all("context = 4" in " ".join(x.split()) for x in group.shown[-2:])
    served, changes = read_run(group.run_dir), list_changes(group.run_dir)
    assert [x["step"] for x in changes] == [2]
    for text in (first, group.text):
        scheme, root = load_stored(text), tmp_path / "all"
        diamond.run(scheme, root / "mesh", root=root, change=True, progress=False)
    for name, expected in read_run(root / "mesh").tensors.items():
        assert served.tensors[name] == pytest.approx(expected, abs=1e-10), name


@pytest.mark.slow
@pytest.mark.usefixtures("fp64", "no_places")
def test_replicas_equal_the_mesh_and_may_go_back(tmp_path, monkeypatch):
    first = f"""
        model transformer {{ layers = 1; width = 8; heads = 2; context = 8 }}
        data text {{ files = "a.txt"; batch = 4; held_out = 0.2 }}
        train {{ precision = fp64; steps = 2 }}
        {REPLICAS}"""
    study = Consortium(tmp_path, first, monkeypatch)
    for folder in ("all", "site0", "site1"):
        (tmp_path / folder / "a.txt").write_text(TEXT)
    study.train()
    # The sites describe longer rows, but no step with them is saved.
    study.text = resize(first, 32, steps=6)
    study.coordinator.notes.clear()
    study.coordinator.at[3] = kill
    sites = [study.start(partial(join_once, study, site)) for site in (0, 1)]
    with pytest.raises(KilledError):
        study.serve(may_change=True)
    study.text = second = resize(first, 8, steps=4)
    study.coordinator.notes.clear()
    study.serve()
    assert [site.result(PATIENCE).steps for site in sites] == [4, 4]
    study.text = resize(first, 16, steps=6).replace("; allow = [new_split]", "")
    with pytest.raises(SetupError, match="split anew"):
        study.serve(may_change=True)
    study.text = resize(first, 16, steps=6)
    study.coordinator.notes.clear()
    study.train(may_change=True)
    assert_like_mesh([first, second, study.text], tmp_path / "all", study.run_dir)


def join_once(study, site):
    """Joins, and does so again when the coordinator serves another scheme."""
    with pytest.raises(SetupError, match="join again"):
        study.join(site)
    return study.join(site)


@pytest.mark.slow
@pytest.mark.parametrize("layout", [STAGES, REPLICAS], ids=["stages", "replicas"])
def test_a_second_round_on_a_hub_model_has_longer_chats(layout, tmp_path, monkeypatch):
    turns = [("user", "sky " * 9), ("assistant", "sky")]
    messages = [{"role": role, "content": text} for role, text in turns]
    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        group, _ = test_fetched_base.open_group(hub, tmp_path, monkeypatch, layout)
        group.text = " ".join(x for x in group.text.split(" ") if x)
        group.train()
        for file in tmp_path.glob("site*/c.jsonl") if layout == STAGES else ():
            file.write_text(file.read_text() + json.dumps({"messages": messages}))
        shutil.rmtree(group.site_dir(1))
        del group.invitations[1]
        group.text = group.text.replace("context = 8", "context = 16")
        group.text = group.text.replace("steps = 2", "steps = 4; allow = [new_split]")
        group.coordinator.notes.clear()
        assert group.train(may_change=True).steps == 4
    assert [x["step"] for x in list_changes(group.run_dir)] == [2]
    assert group.coordinator.count("from the copy") == (layout == STAGES)
    assert group.sites[0].count("rows of 16 tokens")
    assert not group.sites[0].count("left out")


@pytest.mark.slow
def test_a_branch_in_epochs_has_longer_rows(tmp_path, monkeypatch):
    train = "adapt = lora; steps = 0.25 epochs; allow = [new_split]"
    group = open_group(tmp_path, monkeypatch, train)
    group.text = " ".join(x for x in group.text.split(" ") if x)
    assert group.train().steps == 2
    folders = [group.run_dir, group.site_dir(0), group.site_dir(1)]
    origins = [shutil.copytree(x, x.with_name("origin")) for x in folders]
    longer = group.text.replace("context = 8", "context = 16")
    # Whether any step is left depends on the data, but a refusal need not wait for it.
    record = read_record(group.run_dir)
    group.text = longer.replace("pack = false", "pack = true")
    with pytest.raises(SetupError, match="different scheme"):
        group.serve(may_change=True)
    assert read_record(group.run_dir) == record
    group.text = longer
    give_chats(group, 25)
    expected = group.train(may_change=True)
    for folder in folders:
        shutil.rmtree(folder)
    give_chats(group, 25)
    group.invitations.clear()
    own, *others = (origin / "checkpoints/step-00000002" for origin in origins)
    sites = [
        group.start(partial(group.join, site, branch_from=checkpoint))
        for site, checkpoint in enumerate(others)
    ]
    result = group.serve(may_change=True, branch_from=own)
    assert [site.result(PATIENCE).steps for site in sites] == [expected.steps] * 2
    assert result.steps > 2 and result.metrics == expected.metrics
