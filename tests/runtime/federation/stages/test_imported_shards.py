"""A machine needs an imported model's graph, and only its own files of the download."""

import shutil
import signal
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.actors import roles
from diamond.runtime.assembly.loading import describe_start
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.graphs import module
from diamond.runtime.extensions.external_models.imported.folder import list_model_files
from diamond.runtime.extensions.external_models.pretrained.digests import BaseWeights
from diamond.runtime.extensions.external_models.pretrained.omitted import (
    Omitted,
    find_imported,
)
from diamond.runtime.extensions.external_models.pretrained.pins import write_pin
from diamond.runtime.failures import DataError, RunInterruptedError, SetupError
from diamond.runtime.federation.base_model import model_transfer
from diamond.runtime.federation.base_model.digests import offer_base
from diamond.runtime.federation.base_model.served_model import ServedModel
from diamond.runtime.federation.messages.protocol import DeclinedError
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.site.dialog import ConsentDialog
from diamond.runtime.federation.site.dry_run import dry_run_site
from diamond.runtime.federation.site.model_files import obtain_graph, obtain_weights
from diamond.runtime.inference.original_base import restore_original_base
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.deep_graphs import draw_weights, make_model, write_deep_model
from tests.helpers.gateways import make_gateway
from tests.helpers.imported import move_to_download
from tests.helpers.stand_in_hub import serve_hub
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill

START = """
    model imported { folder = "base" }
    data digits { batch = 8; held_out = 0.1 }
    train { steps = 3; optimizer = sgd(lr = 5e-3); adapt = lora(rank = 2, base = nf4) }
    mesh { site = 2 }
"""
STAGES = START + "parallelism { pipeline(microbatches = 2, blocks = [2, 2]) over site }"
SCHEME = load_text(STAGES)[0]
WEIGHTS = draw_weights(make_model())
FIRST = {f"body.{x}.weight" for x in ("embed", "layers.0.up", "layers.1.up")}
LAST = WEIGHTS.keys() - FIRST


def write_base(root, kept="01"):
    """Writes a model with a file for each stage, and keeps only some of those."""
    write_deep_model(root / "base", make_model())
    move_to_download(root / "base", lambda name: f"{int(name in LAST)}.safetensors")
    for stage in {"0", "1"}.difference(kept):
        (root / f"base/download/{stage}.safetensors").unlink()


def list_download(root):
    return sorted(path.name for path in root.glob("base/download/*"))


def damage(path):
    path.write_bytes(path.read_bytes()[:-4] + bytes(4))


class Visit:
    """A site in `root / "site"`, whose link leads straight to a real gateway."""

    def __init__(self, root, kept="01"):
        write_base(root, kept)
        self.root = root / "site"
        self.root.mkdir()
        self.requests = []
        self.consents = []
        self.breaks_at = None
        model = ServedModel(
            folder=root / "base",
            listing=list_model_files(root, "base"),
            base=offer_base(SCHEME, root, root, None, print, may_lack=True),
        )
        gateway = make_gateway(SCHEME, root, 2, model=model)
        gateway.send = lambda _, message: setattr(self, "answer", message)
        self.gateway = gateway
        identity = SimpleNamespace(site=0, address="here")
        audit = SimpleNamespace(add_consent=lambda **x: self.consents.append(x["text"]))
        self.state = SimpleNamespace(
            identity=identity,
            dialog=ConsentDialog(identity, audit, lambda *_: None, ""),
            options=SimpleNamespace(root=self.root),
            meter=SimpleNamespace(policies={}),
            progress=NoProgress(),
        )

    def obtain(self, unread, scheme=SCHEME):
        self.connection = SiteConnection(0, 0)
        self.gateway._greet(self.connection)
        self.state.offer = self.answer
        self.state.dialog.read_offer(self.answer)
        fetcher = obtain_graph(self.state, self, scheme)
        obtain_weights(self.state, fetcher, scheme, unread)
        return BaseWeights(SCHEME, self.root, print, unread).digests

    def send(self, message):
        if (message.name, message.start) == self.breaks_at:
            self.breaks_at = None
            raise ConnectionError
        self.requests.append((message.name, message.start))
        self.connection.owed.check({"kind": message.kind, **message.header}, [])
        self.gateway._handle(self.connection, message)

    def receive(self):
        return self.answer


@pytest.mark.parametrize("downloads_itself", [False, True])
def test_a_broken_fetch_of_a_stages_file(tmp_path, monkeypatch, downloads_itself):
    monkeypatch.setattr(model_transfer, "PIECE_BYTES", 999)
    visit = Visit(tmp_path)
    visit.breaks_at = "download/0.safetensors", 999
    with pytest.raises(ConnectionError):
        visit.obtain(LAST)
    if downloads_itself:
        name = "base/download/0.safetensors"
        shutil.copy(tmp_path / name, visit.root / name)
    assert visit.obtain(LAST).keys() == FIRST
    assert list_download(visit.root) == ["0.safetensors"]
    assert len(visit.requests) == len({*visit.requests})
    [_, consent] = visit.consents
    assert "lacks `0.safetensors` (2.75 KiB)" in consent


def test_a_source_on_the_hub_supplies_the_files_of_each_cut(tmp_path, monkeypatch):
    visit = Visit(tmp_path)
    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        model = hub.publish("owner/model", tmp_path / "base/download")
        scheme, _ = load_text(STAGES, overrides=[f'model.source="{model}"'])
        assert visit.obtain(LAST, scheme).keys() == FIRST
        assert hub.downloads == list_download(visit.root) == ["0.safetensors"]
        visit.obtain(LAST - {"body.layers.2.up.weight"}, scheme)
        assert hub.downloads == ["0.safetensors", "1.safetensors"]
    assert not any(name.startswith("download") for name, _ in visit.requests)


def test_the_files_of_another_cut_need_a_consent_of_their_own(tmp_path):
    visit = Visit(tmp_path)
    visit.obtain(LAST)
    visit.obtain(FIRST)
    assert "lacks `1.safetensors`" in visit.consents[-1]


def test_a_site_may_download_first_and_is_told_what_nobody_has(tmp_path):
    visit = Visit(tmp_path, kept="0")
    shutil.copytree(tmp_path / "base/download", visit.root / "base")
    with pytest.raises(SetupError, match=r"move all that it has to .*base/download"):
        visit.obtain(LAST)
    shutil.rmtree(visit.root / "base")
    shutil.copytree(tmp_path / "base/download", visit.root / "base/download")
    assert visit.obtain(LAST) == visit.gateway.model.base["weights"]
    advice = (
        r"lacks `1.safetensors` \(.*B\).*MODEL 1.safetensors --local-dir .*download"
    )
    with pytest.raises(DataError, match=advice):
        visit.obtain(FIRST)
    assert "download" not in str(visit.requests)


def test_a_replica_fetches_all_that_its_policy_lets_it_read(tmp_path):
    visit = Visit(tmp_path)
    small = diamond.Policy(files=("base/*.json", "base/model.safetensors"))
    visit.state.meter.policies = {tmp_path: small}
    with pytest.raises(DataError, match=r"download/.*the policy's `files`"):
        visit.obtain(())
    visit.state.meter.policies = {}
    visit.obtain(())
    assert list_download(visit.root) == list_download(tmp_path)


def test_a_coordinator_offers_no_changed_file(tmp_path):
    write_base(tmp_path, "1")
    damage(tmp_path / "base/download/1.safetensors")
    with pytest.raises(DataError, match=r"1\.safetensors has changed"):
        offer_base(SCHEME, tmp_path, tmp_path, None, print, may_lack=True)


def test_a_folder_without_a_download_is_no_base(tmp_path):
    write_deep_model(tmp_path / "base", make_model())
    assert offer_base(SCHEME, tmp_path, tmp_path, None, print) is None


def test_a_run_finds_its_folder_and_the_weights_that_it_omits(tmp_path):
    root, run_dir = tmp_path / "project", tmp_path / "runs/a"
    write_base(root)
    run_dir.mkdir(parents=True)
    kept = {"layout.json": (root / "base/layout.json").read_bytes()}
    inputs = describe_start(SCHEME, ReadOptions(root), None)
    RunDirectory(run_dir).write_inputs(inputs, kept)
    digests = BaseWeights(SCHEME, root, print).digests
    omitted = Omitted(str(root), 0, digests, dict.fromkeys(digests, "float32"))
    assert find_imported(SCHEME, run_dir) == root / "base"
    (root / "base").rename(tmp_path / "away")
    for find in (find_imported, lambda *x: omitted.open(*x, {})):
        with pytest.raises(DataError, match="put that folder at"):
            find(SCHEME, run_dir)
    write_base(root, "0")
    (tmp_path / "away").rename(tmp_path / "base")
    assert find_imported(SCHEME, run_dir) == tmp_path / "base"
    opened = omitted.open(SCHEME, run_dir, {})
    np.testing.assert_equal({name: x[()] for name, x in opened.items()}, WEIGHTS)
    shutil.rmtree(root)
    other = omitted._replace(digests=digests | {"fc.weight": "other"})
    with pytest.raises(SetupError, match=r"`fc.weight` in \S*/1.safetensors differs"):
        other.open(SCHEME, run_dir, {})
    damage(tmp_path / "base/download/0.safetensors")
    with pytest.raises(DataError, match=r"0\.safetensors has changed"):
        omitted.open(SCHEME, run_dir, {})


@pytest.mark.slow
def test_a_launched_stage_needs_and_makes_only_its_own_weights(tmp_path, monkeypatch):
    def start_member(host):
        monkeypatch.setattr(roles.stages, "ask_for_host", lambda _: host)
        roles.run_member(SCHEME, tmp_path, tmp_path, None, None, is_stage=True)

    def make_variable(spec, value, make=module._make_variable):
        assert isinstance(value, jax.core.Tracer)
        return make(spec, value)

    write_base(tmp_path)
    write_pin(tmp_path, BaseWeights(SCHEME, tmp_path, print).digests)
    (tmp_path / "base/download/0.safetensors").unlink()
    monkeypatch.setattr(module, "_make_variable", make_variable)
    # A member gets this far once it has loaded and compiled its stage.
    monkeypatch.setattr(roles, "ReadAheadLink", lambda _: kill())
    with pytest.raises(KilledError):
        start_member(1)
    with pytest.raises(DataError, match=r"lacks `0\.safetensors`"):
        start_member(0)
    damage(tmp_path / "base/download/1.safetensors")
    with pytest.raises(DataError, match=r"1\.safetensors has changed"):
        start_member(1)


@pytest.mark.slow
def test_a_run_in_nf4_in_which_nobody_has_the_whole_download(tmp_path, monkeypatch):
    study = Consortium(tmp_path, STAGES, monkeypatch)
    write_base(tmp_path, "1")
    write_base(tmp_path / "all")
    download = tmp_path / "all/base/download"

    def download_and_join():
        with pytest.raises(DataError, match=r"site0/base/download lacks `0\.safet"):
            study.join(0)
        (tmp_path / "site0/base/download").mkdir()
        shutil.copy(download / "0.safetensors", tmp_path / "site0/base/download")
        study.join(0)

    sites = [study.start(download_and_join), *study.start_sites(sites=[1])]
    result = study.serve()
    for index, site in enumerate(sites):
        site.result(PATIENCE)
        assert list_download(tmp_path / f"site{index}") == [f"{index}.safetensors"]
        assert study.coordinator.count(f"{index} reads only `{index}.safetensors` (")
    assert not WEIGHTS.keys() & read_run(study.run_dir, needs_base=False).tensors.keys()
    with pytest.raises(DataError, match=r"lacks `0\.safetensors`"):
        read_run(study.run_dir)
    shutil.copy(download / "0.safetensors", tmp_path / "base/download")
    assert result.metrics == pytest.approx(study.simulate().metrics, abs=1e-5)
    served, simulated = (read_run(x) for x in (study.run_dir, tmp_path / "all/run"))
    assert served.tensors.keys() == simulated.tensors.keys()
    for name, tensor in simulated.tensors.items():
        np.testing.assert_allclose(served.tensors[name], tensor, 0, 1e-6)
    # A friend finds the whole download in the folder above its own.
    np.testing.assert_equal(read_run(study.site_dir(1)).tensors, served.tensors)
    for run_dir in (study.site_dir(1), tmp_path / "all/run"):
        original = restore_original_base(read_run(run_dir), print)
        np.testing.assert_equal({k: original.tensors[k][()] for k in WEIGHTS}, WEIGHTS)


@pytest.mark.slow
def test_replicas_that_have_nothing_get_the_whole_download(tmp_path, monkeypatch):
    study = Consortium(tmp_path, START + "replicas over site { }", monkeypatch)
    for root in (tmp_path, tmp_path / "all"):
        write_base(root)
    study.assert_equal_to_simulation(study.train())
    assert list_download(tmp_path / "site1") == list_download(tmp_path)


@pytest.mark.slow
def test_a_new_cut_and_a_new_site_fetch_what_they_lack(tmp_path, monkeypatch):
    def join_twice(site):
        with pytest.raises(DeclinedError, match="now serves another scheme"):
            study.join(site)
        if site == 1:
            for name in ("base", "run"):
                shutil.rmtree(tmp_path / "site1" / name)
            del study.invitations[1]
        study.join(site)

    text = STAGES.replace("steps = 3", "steps = 9")
    study = Consortium(tmp_path, text, monkeypatch)
    for root in (tmp_path, tmp_path / "all"):
        write_base(root)
    sites = [study.start(lambda site=site: join_twice(site)) for site in range(2)]
    study.coordinator.at[2] = lambda: signal.raise_signal(signal.SIGINT)
    with pytest.raises(RunInterruptedError, match=r"from step [2-8]"):
        study.serve()
    study.text = study.text.replace("[2, 2]", "[3, 1]")
    result = study.serve(may_change=True)
    for site in sites:
        site.result(PATIENCE)
    assert list_download(tmp_path / "site0") == ["0.safetensors", "1.safetensors"]
    assert list_download(tmp_path / "site1") == ["1.safetensors"]
    assert result.metrics == pytest.approx(study.simulate().metrics, abs=1e-5)
    assert read_run(study.run_dir).tensors.keys() > WEIGHTS.keys()


@pytest.mark.slow
def test_a_site_without_data_learns_its_files_in_advance(tmp_path, monkeypatch):
    write_base(tmp_path, kept="")
    monkeypatch.chdir(tmp_path)
    notes = []
    dry_run_site(SCHEME, 1, {}, notes.append)
    assert "stage 1 reads only `1.safetensors` (" in notes[-1]
