"""A site gets exactly the model that it has agreed to, and only once."""

import shutil

import numpy as np
import pytest

from diamond.dsl.vocabulary import Policy
from diamond.runtime.extensions.external_models.imported.folder import (
    digest_model,
    list_model_files,
)
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.federation.base_model import model_transfer
from diamond.runtime.federation.base_model.model_transfer import Fetcher, has_model
from diamond.runtime.federation.messages.expectations import Expectations
from diamond.runtime.federation.messages.protocol import PolicyError
from diamond.runtime.federation.site import join
from tests.helpers.imported import write_model
from tests.helpers.sent import read_json
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill, write_scheme

MODEL = 'imported { folder = "base" }'
INT8 = "consistency = local(every = 2); compression = int8"


@pytest.fixture
def listing(tmp_path, monkeypatch):
    monkeypatch.setattr(model_transfer, "PIECE_BYTES", 100)
    write_model(tmp_path / "base", classes=10, channels=1)
    return list_model_files(tmp_path / "base")


@pytest.fixture
def sent(monkeypatch):
    headers, send = [], join.MeteredLink.send
    monkeypatch.setattr(
        join.MeteredLink,
        "send",
        lambda s, m: headers.append(read_json(m)) or send(s, m),
    )
    return headers


class Source:
    def __init__(self, folder, breaks_at=None):
        self.folder, self.breaks_at, self.asked = folder, breaks_at, []

    def send(self, message):
        if len(self.asked) == self.breaks_at:
            raise ConnectionError
        self.asked.append(
            (self.folder / message.header["name"], message.header["start"])
        )

    def receive(self):
        return model_transfer.read_piece(*self.asked[-1])


def test_a_broken_download_leaves_no_folder_and_goes_on(tmp_path, listing):
    first, second = Source(tmp_path / "base", 3), Source(tmp_path / "base")
    with pytest.raises(ConnectionError):
        Fetcher(first, tmp_path / "a/b", listing, 0, print).fetch_model()
    assert not has_model(tmp_path, "a/b", listing)
    Fetcher(second, tmp_path / "a/b", listing, 0, print).fetch_model()
    assert has_model(tmp_path, "a/b", listing)
    assert not {*first.asked} & {*second.asked}


def test_other_files_are_neither_stored_nor_replaced(tmp_path, listing):
    write_model(tmp_path / "own", classes=10, channels=1, seed=1)
    with pytest.raises(SetupError, match=r"`model.safetensors` arrived with another"):
        Fetcher(
            Source(tmp_path / "own"), tmp_path / "new", listing, 0, print
        ).fetch_model()
    assert not (tmp_path / "new").exists()
    assert not list(tmp_path.glob("*new*/model.safetensors"))
    Fetcher(
        Source(tmp_path / "base"), tmp_path / "own", listing, 0, print
    ).fetch_model()
    with pytest.raises(SetupError, match=r"differs .* in `model.safetensors`"):
        has_model(tmp_path, "own", listing)


@pytest.mark.parametrize("folder", [".tool", "link/model"])
def test_the_folder_is_visible_and_inside_the_sites(tmp_path, listing, folder):
    (tmp_path / "base/link").symlink_to(tmp_path)
    with pytest.raises(SetupError, match="hidden or leads outside"):
        has_model(tmp_path / "base", folder, listing)


@pytest.mark.parametrize(("name", "size"), [("../a", 0), ("config.json", 2**27)])
def test_only_a_models_files_may_be_offered(listing, name, size):
    assert model_transfer.parse_listing(listing) == listing
    with pytest.raises(PolicyError):
        model_transfer.parse_listing(listing | {name: [size, "0" * 64]})


@pytest.mark.parametrize("change", [{"name": "../a"}, {"start": -1}, {"token": ""}])
def test_only_a_models_files_may_be_asked_for(listing, change):
    header = {"kind": "fetch", "name": "graph.json", "start": 0, "token": "t"} | change
    with pytest.raises(ValueError, match=f"wrong `{min(change)}`"):
        Expectations(model_transfer.expect_fetch(listing, "t")).check(header, [])


@pytest.mark.slow
def test_a_site_fetches_the_model_once_it_agrees(tmp_path, monkeypatch, listing, sent):
    text = write_scheme(INT8, model=MODEL, data="digits { batch = 8 }", steps=4)
    study, digest = Consortium(tmp_path, text, monkeypatch), digest_model(listing)
    for name in ("all", "site1"):
        shutil.copytree(tmp_path / "base", tmp_path / name / "base")

    def attend():
        for policy in (Policy(models=("0" * 64,)), Policy(files=("*.csv",))):
            with pytest.raises(DataError, match="the policy's"):
                study.join(0, policy)
        with pytest.raises(KilledError):
            study.join(0, ask_consent=lambda *_: kill())
        assert {header["kind"] for header in sent} == {"hello", "fail"}
        study.sites[0].at[2] = kill
        return [x.result(PATIENCE) for x in study.start_sites(Policy(models=(digest,)))]

    sites = study.start(attend)
    result = study.serve()
    sites.result(PATIENCE)
    study.assert_equal_to_simulation(result)
    assert not study.sites[0].at
    assert study.coordinator.count("fetches the model") == 1
    assert all(digest in text for text in study.shown)
    kept = {path.name for path in (study.run_dir / "imported").iterdir()}
    assert kept == listing.keys() - {"model.safetensors"}


@pytest.mark.slow
def test_a_language_models_tokenizer_is_not_sent_back(tmp_path, monkeypatch, sent):
    data = 'text { files = "{site}.txt"; batch = 4; held_out = 0; partition = files }'
    text = write_scheme(INT8, model=MODEL, data=data, steps=2)
    study, rng = Consortium(tmp_path, text, monkeypatch), np.random.default_rng(0)
    write_model(tmp_path / "base", "language")
    for site in range(2):
        words = rng.choice(["good", "bad", "very", "film"], 2000)
        (tmp_path / f"site{site}/{site}.txt").write_text(" ".join(words))
    study.train()
    assert "model" in {header["kind"] for header in sent}
    assert "film" not in str(sent)
    assert "film" in (study.run_dir / "imported/tokenizer.json").read_text()


@pytest.mark.slow
def test_a_site_may_lack_a_class_of_the_model(tmp_path, monkeypatch):
    data = 'arrays { file = "{site}.npz"; batch = 4; partition = files }'
    text = write_scheme(INT8, model=MODEL, data=data, steps=2)
    study, rng = Consortium(tmp_path, text, monkeypatch), np.random.default_rng(0)
    write_model(tmp_path / "base", classes=3)
    for site in range(2):
        x, y = rng.random((90, 8, 8, 3), np.float32), np.arange(90) % (2 + site)
        np.savez(tmp_path / f"site{site}/{site}.npz", x=x, y=y)
    assert study.train().steps == 2
