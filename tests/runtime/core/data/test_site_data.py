"""Images, text and data from Python at sites: simulated, served and under a policy."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import pytest
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import FAMILIES, Policy
from diamond.runtime.assembly.data import open_present_sites, open_scheme_data
from diamond.runtime.assembly.session import open_session
from diamond.runtime.failures import DataError, InvalidSchemeError, SetupError
from diamond.runtime.federation.site import join
from diamond.runtime.federation.spec import summaries
from diamond.runtime.inference.sample import sample_text
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.sent import read_json
from tests.helpers.studies import MLP, Consortium, kill, write_scheme

SHADES = {"benign": 10, "cyst": 120, "malignant": 240}
WORDS = ["<end>", *"abcdefgh"]
OWN = "batch = 8; partition = files"
IMAGES = (
    f'images {{ files = "s{{site}}/scans"; size = [4, 4]; held_out = 0.25; {OWN} }}'
)
TEXT = f"""text {{ files = "s{{site}}/*.txt"; tokenizer = "s{{site}}/words.json"
    separator = "<end>"; held_out = 0.2; {OWN} }}"""
PLUGIN = 'visits { name = "{site}"; partition = files }'
GPT = "transformer { layers = 1; width = 8; heads = 2; context = 4 }"
EACH_KIND = pytest.mark.parametrize(
    "data", [IMAGES, TEXT, PLUGIN], ids=["images", "text", "plugin"]
)


def write_images(folder, shade, count=14, mode="RGB", side=4):
    folder.mkdir(parents=True)
    for i in range(count):
        Image.new("L", (side, 6), shade + i).convert(mode).save(folder / f"ann{i}.png")


def write_tokenizer(path, words):
    tokenizer = Tokenizer(models.WordLevel({w: i for i, w in enumerate(words)}, "a"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(path))


def write_site(root, site):
    """Each site lacks a class of the other, and has its own scanner and words."""
    folder, rng = root / f"s{site}", np.random.default_rng(site)
    for name in list(SHADES)[site : site + 2]:
        scanner = [("RGB", 4), ("L", 9)][site]
        write_images(folder / "scans" / name, SHADES[name], 14 + site, *scanner)
    write_tokenizer(folder / "words.json", WORDS)
    for i in range(20):
        words = rng.choice(WORDS[1 + 4 * site : 5 + 4 * site], 10 + 2 * site)
        (folder / f"ann{i}.txt").write_text(" ".join(words))


def visits(name: str):
    site = int(name)
    x = np.random.default_rng(site).normal(size=(40 + 8 * site, 3))
    examples = [(row, i % (2 + site)) for i, row in enumerate(x)]
    return diamond.dataset(examples, batch=8, held_out=0.25)


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setitem(FAMILIES, "data", FAMILIES["data"])
    diamond.data(visits)
    for site in range(2):
        write_site(tmp_path, site)
    return tmp_path


def write(data, **settings):
    rule = "consistency = local(every = 2)"
    clauses = f"{rule}; centralization = allreduce(weights = examples)"
    model = GPT if data.startswith("text") else MLP
    return write_scheme(clauses, data=data, model=model, **{"steps": 4} | settings)


def load(data, **settings):
    return load_text(write(data, **settings))[0]


def simulate(data):
    return data.replace("{site}", "0").replace("= files", "= even")


def test_sites_number_the_union_of_their_classes(root):
    notes = []
    data = open_scheme_data(load(IMAGES), root, log=notes.append)
    assert data.fingerprint.preprocessing["classes"] == list(SHADES)
    for batch in (data.batch_at(0), data.held_out()):
        assert (batch["x"][:, 0, 0, 0] * 255 // 100 == batch["y"]).all()
    assert [sorted(site.by_class) for site in data.counts] == [[0, 1], [1, 2]]
    assert "site 1 has no images of 'benign'" in notes
    assert sum(note.startswith("class 0") for note in notes) == 1


def test_a_site_has_windows_of_its_own_text(root):
    data = open_scheme_data(load(TEXT), root)
    x, y = data.batch_at(3).values()
    assert {*x[:4].flat} & {*x[4:].flat} <= {0}
    assert (x[:, 1:] == y[:, :-1]).all()
    assert "ann" not in json.dumps(data.summaries)


def test_sites_that_encode_differently_are_refused(root):
    (root / "s1/scans/cyst").rename(root / "s1/scans/Cyst")
    with pytest.raises(DataError, match="'cyst', which site 1 spells 'Cyst'"):
        open_scheme_data(load(IMAGES), root)
    for number in range(9):
        (root / f"s1/more{number}.txt").write_text("a <end> b")
    with pytest.raises(DataError, match="split_files = true"):
        open_scheme_data(load(TEXT), root)
    advised = load(TEXT.replace(OWN, f"{OWN}; split_files = true"))
    assert open_scheme_data(advised, root).separator == 0
    write_tokenizer(root / "s1/words.json", WORDS[::-1])
    with pytest.raises(DataError, match="another tokenizer"):
        open_scheme_data(advised, root)


@pytest.mark.parametrize(
    ("names", "message"), [(["cyst"], "began without this site"), ([1], "malformed")]
)
def test_a_late_site_checks_the_classes_that_it_is_given(root, names, message):
    def gather(scan):
        own = scan()
        given, own[1] = [own[1][0], names], None
        return [[given] * 2] * 2

    with pytest.raises(DataError, match=message):
        open_scheme_data(load(IMAGES), root, 1, 2, gather_results=gather)


@EACH_KIND
def test_a_policy_counts_rows_before_anything_leaves(root, data):
    def visits(name: str):
        return diamond.dataset([(np.ones(2), 1)] * 40, batch=8)

    def gather(scan):
        pytest.fail(f"{scan()} has left")

    diamond.data(visits)
    write_images(root / "s1/scans/rare", 60, count=2)
    for path in root.glob("s1/*.txt"):
        path.write_text("a a a")
    with pytest.raises(DataError, match="fewer than 5 distinct rows"):
        open_scheme_data(load(data), root, 1, 2, print, gather, [Policy()])


def test_a_policy_limits_files_and_the_weights_of_the_united_classes(root):
    for data in (IMAGES, TEXT):
        with pytest.raises(DataError, match=r"site 1.*the policy's `files`"):
            open_scheme_data(load(data), root, policies=[Policy(files=("s0",))])
    scheme = load(IMAGES, train="loss = cross_entropy(weights = [1, 1, 1000])")
    for path in sorted(root.glob("s1/scans/malignant/*"))[10:]:
        path.unlink()
    with pytest.raises(DataError, match=r"site 1.*given the weights"):
        open_scheme_data(scheme, root, policies=[Policy()])


def test_a_site_explains_with_only_its_own_images(root):
    shutil.rmtree(root / "s0")
    assert open_present_sites(load(IMAGES), root).absent_sites == (0,)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        ("text { partition = dirichlet }", "D154"),
        ('text { tokenizer = "{site}.json"; partition = files }', "D148"),
        ('visits { name = "0"; partition = files }', "D148"),
    ],
)
def test_the_checker_refuses_a_partition_without_a_meaning(root, data, code):
    with pytest.raises(diamond.SchemeError, match=code):
        load(data)


def test_a_plugin_keeps_a_parameter_named_partition(root):
    @diamond.data
    def splits(partition: str = "train"):
        return diamond.dataset({partition: np.ones(8)}, batch=8)

    assert "train" in open_scheme_data(load("splits { }"), root).batch_at(0)


@pytest.mark.parametrize("rule", [diamond.Labels(1), diamond.ByColumn("y")])
@pytest.mark.parametrize("is_map_style", [False, True])
def test_python_data_is_dealt_with_its_held_out_examples(rule, is_map_style):
    def make(ids):
        rows = [{"in": {"id": i}, "y": i % 2} for i in ids]
        return rows if is_map_style else {"in": {"id": ids}, "y": ids % 2}

    train, test = make(np.arange(8)), make(np.arange(8, 12))
    data = diamond.dataset(train, batch=8, held_out=test, partition=rule, sites=2)
    ids = [b["in"]["id"].reshape(2, -1) for b in (data.batch_at(0), data.held_out())]
    by_site = sorted(np.sort(np.hstack(ids)).tolist())
    assert by_site == [[*range(0, 12, 2)], [*range(1, 12, 2)]]


def test_a_coordinator_sees_padded_sequences_as_the_sites_do(root):
    @diamond.data
    def visits(name: str):
        return diamond.dataset([{"ids": [1]}] * 8, batch=8, pad_to={"ids": 3})

    scheme = load(PLUGIN)
    sent = json.dumps([summaries.summarize(scheme, open_scheme_data(scheme, root), 0)])
    stand_in = summaries.make_stand_in(scheme, json.loads(sent) * 2)
    assert stand_in.example_shapes()["ids"].mask.shape == (8, 3)


def test_python_data_must_fit_its_sites():
    arrays, even = {"x": np.ones((8, 2))}, {"partition": diamond.Even(), "sites": 2}
    with pytest.raises(DataError, match="not finished batches"):
        diamond.dataset(lambda step: arrays, **even)
    with pytest.raises(ValueError, match="write both"):
        diamond.dataset(arrays, batch=4, sites=2)
    data = diamond.dataset(arrays, batch=4, **even)
    text = "mesh { s = %d }\nreplicas over s { redundancy = coded }"
    with pytest.raises(InvalidSchemeError, match="`sites=2`, but the scheme has 4"):
        open_session(load_text(text % 4)[0], Path(), user_data=data)
    with pytest.raises(diamond.SchemeError, match="each site has different examples"):
        open_session(load_text(text % 2)[0], Path(), user_data=data)


@pytest.mark.slow
@pytest.mark.parametrize("data", [TEXT, simulate(TEXT)], ids=["files", "even"])
def test_the_separator_cuts_attention_at_sites(root, data):
    task = open_session(load(data, train="loss = cross_entropy(ignore = 8)"), root).task
    params, y = task.init(jax.random.key(0)), np.array([[8, 8, 8, 1]])
    a, b = (task.loss(params, {"x": np.array([[i, 0, 3, 4]]), "y": y}) for i in (1, 2))
    assert a == b


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@EACH_KIND
@pytest.mark.parametrize("change", [str, simulate])
def test_sites_equal_the_reference_engine(root, data, change):
    scheme = load(change(data), train="precision = fp64")
    diamond.compile(scheme, root=root).certify()
    mesh, reference = (
        [site["loss"] for site in diamond.run(scheme, root / x, root, x).sites]
        for x in ("mesh", "reference")
    )
    assert len(mesh) == 2
    np.testing.assert_allclose(mesh, reference, 0, 1e-10)


@pytest.mark.slow
def test_a_run_resumes_exactly_unless_the_first_site_has_changed(root):
    for name, steps in (("whole", 4), ("parts", 2), ("parts", 4)):
        diamond.run(load(IMAGES, steps=steps), root / name, root)
    np.testing.assert_equal(*(read_run(root / x).tensors for x in ("whole", "parts")))
    (root / "s0/scans/cyst/ann0.png").unlink()
    with pytest.raises(SetupError, match="`site 0` has changed"):
        diamond.run(load(IMAGES, steps=6), root / "parts", root)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@EACH_KIND
def test_served_sites_resume_to_the_simulated_model(root, data, monkeypatch):
    text = write(data, train="precision = fp64; checkpoint = 2", steps=8)
    study, sent, send = Consortium(root, text, monkeypatch), [], join.MeteredLink.send
    monkeypatch.setattr(
        join.MeteredLink, "send", lambda s, m: sent.append(read_json(m)) or send(s, m)
    )
    for site in range(2):
        write_site(root / "all", site)
        write_site(root / f"site{site}", site)
    study.coordinator.at[6] = kill
    result = study.train(Policy(every=2))
    study.assert_equal_to_simulation(result)
    study.assert_all_have_the_model_of(root / "all/run", 1e-10)
    assert len(result.sites) == 2
    assert "ann0" not in json.dumps(sent)
    disclosed = {IMAGES: "`cyst`", TEXT: "the tokenizer", PLUGIN: "of its arrays"}
    assert all(disclosed[data] in text for text in study.shown)
    if data == IMAGES:
        assert read_run(study.run_dir).read_preprocessing()["classes"] == list(SHADES)
    if data == TEXT:
        assert "".join(sample_text(study.run_dir, "a b", 2)).startswith("a b")


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_a_script_deals_its_data_as_a_scheme_does(tmp_path):
    arrays = {"x": np.arange(120.0).reshape(60, 2) / 64, "y": np.arange(60) % 3}
    np.savez(tmp_path / "a.npz", **arrays)
    source = 'arrays { file = "a.npz"; batch = 8; partition = dirichlet }'
    scheme = load(source, train="precision = fp64")
    dealt = {"partition": diamond.Dirichlet(), "sites": 2}
    data = diamond.dataset(arrays, batch=8, held_out=0.1, **dealt)
    own = diamond.run(replace(scheme, data=None), tmp_path / "own", data=data)
    expected = diamond.run(scheme, tmp_path / "file", tmp_path).sites
    assert [*own.sites] == [pytest.approx(site, abs=1e-10) for site in expected]
