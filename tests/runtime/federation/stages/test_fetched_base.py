"""Sites in empty folders get their own files, and the coordinator gets no weights."""

import hashlib
import shutil
import threading
from types import SimpleNamespace

import pytest

import diamond
from diamond.compiler.actors.stages.program import StageProgram
from diamond.dsl.load import load_text
from diamond.runtime.assembly.loading import describe_start
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.hub import listing, records
from diamond.runtime.extensions.external_models.pretrained.fetching import fetch_base
from diamond.runtime.extensions.external_models.pretrained.shards import Shards
from diamond.runtime.extensions.policy.limits import DataLimits
from diamond.runtime.failures import DataError, Failure
from diamond.runtime.federation.base_model.digests import BaseCopy
from diamond.runtime.federation.base_model.small_files import (
    choose_missing,
    list_small_files,
)
from diamond.runtime.federation.coordinator import gateway
from diamond.runtime.federation.coordinator.stages.base_pins import (
    compare_spare_weights,
)
from diamond.runtime.federation.messages.protocol import DeclinedError, PolicyError
from diamond.runtime.federation.site.model_files import check_with_hub
from tests.helpers.model_folders import damage_tensor, split_weights, write_chat_project
from tests.helpers.stand_in_hub import serve_hub
from tests.helpers.studies import PATIENCE, Consortium

STAGES = "mesh { site = 2 }\nparallelism { pipeline(microbatches = 2) over site }"
REPLICAS = "mesh { site = 2 }\nreplicas over site { }"
SHARDS = ["0.safetensors", "1.safetensors"]


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        yield hub


def write_project(root, kept="01", layout=STAGES, **options):
    root.mkdir(exist_ok=True)
    text = write_chat_project(root, layout, **options)
    split_weights(root / "base", kept)
    return load_text(text)[0]


def open_group(hub, root, monkeypatch, layout=STAGES):
    """Returns a group that has nothing but the scheme and the data, and its model."""
    scheme = write_project(root / "author", layout=layout)
    model = hub.publish("owner/model", root / "author/base")
    group = Consortium(root, str(scheme).replace('"base"', f'"{model}"'), monkeypatch)
    for site in ["site0"] if layout == STAGES else ["site0", "site1"]:
        shutil.copy(root / "author/c.jsonl", root / site)
    return group, str(model)


def list_shards(folder):
    return sorted(path.name for path in folder.glob("*.safetensors"))


@pytest.mark.parametrize("layout", [STAGES, REPLICAS], ids=["stages", "replicas"])
def test_a_site_contacts_the_hub_only_after_consent(hub, layout, tmp_path, monkeypatch):
    group, name = open_group(hub, tmp_path, monkeypatch, layout)

    def decline(*_, **__):
        raise DeclinedError("declined")

    def join():
        group.coordinator.wait_for("listening")
        hub.requests.clear()
        shutil.move(tmp_path / "cache", tmp_path / "another machine's cache")
        group.join(0, ask_consent=decline)

    group.start(join)
    with pytest.raises(DeclinedError):
        group.serve()
    assert not hub.requests
    assert (tmp_path / "site0" / name / "tokenizer.json").is_file()
    assert hub.list_weights() == ([] if layout == STAGES else SHARDS)


def test_a_stage_that_fails_its_trial_downloads_nothing(hub, tmp_path, monkeypatch):
    def exhaust(*_):
        raise MemoryError

    group, _ = open_group(hub, tmp_path, monkeypatch)
    group.text += "\nhardware { device = [rtx3060, l4] }"
    monkeypatch.setattr(StageProgram, "compile_passes", exhaust)
    group.start(lambda: group.join(0))
    with pytest.raises(Failure, match="out of memory"):
        group.serve()
    assert group.shown and not hub.list_weights()
    assert group.sites[0].count("`rtx3060` for this site, but JAX uses only the CPU")


@pytest.mark.slow
def test_a_run_from_a_name_on_the_hub(hub, tmp_path, monkeypatch):
    group, name = open_group(hub, tmp_path, monkeypatch)
    group.text += "\nhardware { device = [rtx3060, l4] }"
    original = (tmp_path / "author/base" / SHARDS[1]).read_bytes()

    def move_branch():
        damage_tensor(tmp_path / "author/base", "lm_head.weight", SHARDS[1])
        hub.publish("owner/model", tmp_path / "author/base")

    group.coordinator.at[1] = move_branch
    group.train()
    assert group.coordinator.count("site 1 lacks the `l4`") == 1
    assert group.sites[1].count("the stage fits and runs") == 1
    assert not name.endswith(hub.branches["owner/model"])
    assert sorted(hub.list_weights()) == SHARDS
    assert list_shards(tmp_path / name) == []
    assert list_shards(tmp_path / "site0" / name) == SHARDS[:1]
    assert list_shards(tmp_path / "site1" / name) == SHARDS[1:]

    # After a restart, the only download is a damaged file, at the run's commit.
    (tmp_path / "site1" / name / SHARDS[1]).write_bytes(original[:-9])
    (tmp_path / "site1" / name / "config.json").write_text("{")
    hub.downloads.clear()
    group.text = str(load_text(group.text, overrides=["train.steps=3"])[0])
    assert group.train_again().steps == 3
    assert hub.downloads == SHARDS[1:]
    assert (tmp_path / "site1" / name / SHARDS[1]).read_bytes() == original

    shutil.rmtree(tmp_path / "cache")
    hub.downloads.clear()
    diamond.export(group.run_dir, tmp_path / "adapters", adapter=True)
    assert not hub.downloads
    diamond.export(group.run_dir, tmp_path / "merged")
    assert hub.downloads == SHARDS


@pytest.fixture
def site(hub, tmp_path):
    """The state of a site that has got the small files from its coordinator."""
    text = str(write_project(tmp_path))
    model = hub.publish("owner/model", tmp_path / "base")
    scheme, _ = load_text(text, overrides=[f'train.pretrained="{model}"'])
    fetch_base(scheme, tmp_path, print, needs_weights=False)
    (tmp_path / str(model) / listing.CONFIRMED_FILE).unlink()
    shutil.rmtree(records.locate_cache(model.repo))  # The site has not asked the Hub.
    return SimpleNamespace(
        scheme=scheme,
        folder=tmp_path / str(model),
        options=SimpleNamespace(root=tmp_path),
        progress=SimpleNamespace(note=print),
    )


@pytest.mark.parametrize("name", ["chat_template.jinja", "generation_config.json"])
def test_the_hub_exposes_a_coordinators_edit(site, name):
    path = site.folder / name
    path.write_text("{}")
    edited = listing.HubFile(2, hashlib.sha256(b"{}").hexdigest())
    listing.write_listing(
        site.folder, listing.read_listing(site.folder) | {name: edited}
    )
    (site.folder / listing.CONFIRMED_FILE).unlink()
    with pytest.raises(Failure, match=f"coordinator's `{name}` is not that of"):
        check_with_hub(site, site.scheme, ())
    assert not path.exists() or path.read_text() != "{}"


def test_a_gate_stops_a_site_early_and_an_absent_hub_does_not(hub, site, capsys):
    hub.is_down = True
    check_with_hub(site, site.scheme, ())
    assert "only a coordinator's word" in capsys.readouterr().out
    hub.is_down = False
    check_with_hub(site, site.scheme, ())
    hub.token = "made-up"
    with pytest.raises(DataError, match="is gated"):
        check_with_hub(site, site.scheme, ())


def test_a_policy_need_not_list_a_cache_below_the_root(site, tmp_path):
    fetch_base(site.scheme, tmp_path, print)
    limits = DataLimits(site.scheme, tmp_path, (diamond.Policy(files=("owner/**",)),))
    limits.check_files([])
    (site.folder / "notes.safetensors").symlink_to(tmp_path / "c.jsonl")
    with pytest.raises(DataError, match=r"a link to `c\.jsonl`"):
        limits.check_files([])


def test_small_files_go_only_into_a_vacant_folder(tmp_path):
    scheme = write_project(tmp_path)
    (tmp_path / "base/merges.txt").symlink_to(tmp_path / "c.jsonl")
    offered = list_small_files(scheme, tmp_path)
    assert len(offered) == 4 and "merges.txt" not in offered
    for name in ("weights/1.safetensors", "notes/a.txt", "own/config.json"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    (tmp_path / "link").symlink_to(tmp_path.parent)
    for name in ("new", "weights"):
        assert choose_missing(offered, tmp_path, name) == offered
    for name in ("notes", "own", ".hidden", ".", "link/new", "c.jsonl"):
        assert not choose_missing(offered, tmp_path, name)


@pytest.mark.parametrize(
    "sizes",
    [
        {"model.py": 1},
        {"../config.json": 1},
        {"config.json": 2**30},
        {f"additional_chat_templates/{n}.jinja": 2**26 for n in range(5)},
    ],
)
def test_other_files_are_refused(sizes, tmp_path):
    offered = {name: [size, "0" * 64] for name, size in sizes.items()}
    with pytest.raises(PolicyError, match="no model's"):
        choose_missing(offered, tmp_path, "base")


def test_a_stage_without_data_needs_no_tokenizer_of_the_scheme(tmp_path):
    data = 'chats { files = "c.jsonl"; tokenizer = "own.json" }'
    scheme = write_project(tmp_path, data=data)
    assert describe_start(scheme, ReadOptions(tmp_path, may_lack_shards=True), None)
    with pytest.raises(DataError, match=r"own\.json"):
        describe_start(scheme, ReadOptions(tmp_path), None)


def test_a_whole_download_exposes_a_sibling_model(tmp_path):
    scheme = write_project(tmp_path / "0")
    write_project(tmp_path / "1", kept="1")
    shards = Shards(scheme, tmp_path / "1")
    unread = [shards.by_parameter.keys() - shards.list_absent(), shards.list_absent()]
    spec = SimpleNamespace(shards=shards, list_unread=unread.__getitem__)

    def report(site):
        root = tmp_path / str(site)
        copy = BaseCopy(scheme, root, RunDirectory(root), None, print)
        spare = copy.digest_spare_weights(unread[site])
        return SimpleNamespace(site=site, base=copy.check_weights(unread[site]) | spare)

    assert compare_spare_weights(spec, report(0), report(1)) is None
    damage_tensor(tmp_path / "1/base", "lm_head.weight", SHARDS[1])
    assert compare_spare_weights(spec, report(0), report(1)) == (
        "has other pretrained weights than site 0 has, such as `head.kernel`, and may "
        "have downloaded another model: give all machines the same `1.safetensors`"
    )


@pytest.mark.slow
def test_a_sibling_is_dropped_even_if_it_was_ready_first(tmp_path, monkeypatch):
    group = Consortium(tmp_path, str(write_project(tmp_path, kept="")), monkeypatch)
    write_project(tmp_path / "site0")
    own = tmp_path / "site1/base"
    digest = BaseCopy.digest_spare_weights
    is_pinned = threading.Event()
    pin_stage = gateway.pin_stage

    def digest_late(copy, unread):
        assert copy.root.name == "site1" or is_pinned.wait(PATIENCE)
        return digest(copy, unread)

    def join():
        with pytest.raises(DataError, match=r"lacks `1\.safetensors`"):
            group.join(1)
        shutil.copy(tmp_path / "site0/base" / SHARDS[1], own)
        damage_tensor(own, "lm_head.weight", SHARDS[1])
        with pytest.raises(Failure, match="other pretrained weights than site 0"):
            group.join(1)
        shutil.copy(tmp_path / "site0/base" / SHARDS[1], own)
        group.join(1)

    monkeypatch.setattr(BaseCopy, "digest_spare_weights", digest_late)
    monkeypatch.setattr(
        gateway, "pin_stage", lambda **x: is_pinned.set() or pin_stage(**x)
    )
    sites = [group.start(join), *group.start_sites(sites=[0])]
    assert group.serve().steps == 2
    for site in sites:
        site.result(PATIENCE)
