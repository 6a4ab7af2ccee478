"""A policy's `files`, `columns` and `rows`, against schemes that try to get around."""

import json
from dataclasses import replace

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.data import (
    open_present_sites,
    open_scheme_data,
)
from diamond.runtime.core.checkpoints.compatibility import match_digests
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.sites.summaries import gather_site_metadata
from diamond.runtime.extensions.policy import describe_statistics
from diamond.runtime.extensions.tables.scans import check_scan

SITES = """
model mlp { width = 4; layers = 1 }
train { steps = 40 }
mesh { site = 2 }
replicas over site { consistency = local(every = 20) }
"""
TABLE = """data table {
  files = "site{site}/*.csv"; inputs = [age]; target = sick
  scale = standard; batch = 2; partition = files
}"""
ARRAYS = 'data arrays { file = "site{site}/a.npz"; batch = 2; partition = files }'
HEADER = "name,age,sick,ward,rare,heavy,only"
ROWS = [
    f"Patient-{i},{20 + i},{i % 2},{'AB'[i % 2]},{i if i < 3 else ''},"
    f"{1000 if i == 7 else 1},{int(i == 8)}"
    for i in range(60)
]


def write(path, rows=ROWS):
    path.parent.mkdir(exist_ok=True, parents=True)
    path.write_text("\n".join([HEADER, *rows]) + "\n")


@pytest.fixture
def root(tmp_path):
    """The folder of site 1, which has no files of site 0."""
    write(tmp_path / "site1/Doe.csv")
    x = np.arange(60.0)[:, None]
    y, grade = np.arange(60) % 2, np.where(np.arange(60) == 7, 2, np.arange(60) % 2)
    np.savez(tmp_path / "site1/a.npz", x=x, y=y, secret=x, grade=grade, same=0 * x)
    return tmp_path


def load(*overrides, data=TABLE):
    return load_text(f"scheme study\n{data}{SITES}", overrides=overrides)[0]


class Link:
    """Records what site 1 sends, and answers for site 0 with an edited copy."""

    def __init__(self, edit=lambda value: value):
        self.sent, self.edit = [], edit

    def all_gather(self, value):
        self.sent.append(json.dumps(value))
        own, copy = json.loads(self.sent[-1]), json.loads(self.sent[-1])
        return [[self.edit(copy[1]), None], own]

    def open(self, scheme, root, *policies):
        def gather(function):
            return self.all_gather(function())

        data = open_scheme_data(
            scheme, root, 1, 2, gather_results=gather, policies=policies
        )
        return gather_site_metadata(data, self.all_gather)


def refuse(scheme, root, policy, message):
    """Checks that the policy alone refuses the scheme, and that nothing is sent."""
    Link().open(scheme, root)
    link = Link()
    with pytest.raises(DataError, match=message):
        link.open(scheme, root, policy)
    assert not link.sent


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["categories=[name]"], r"Doe.csv, line 2: this value of `name` and 59 others"),
        (["target=name"], "value of `name`"),
        (["target=age", "inputs=[sick]"], "value of `age`"),
        (["inputs=[rare]", "missing=mean"], "the mean of `rare`"),
        (["held_out=0.02"], "holds out fewer than 5 .* default for `rows`"),
        (["weight=only"], "trains on fewer than 5"),
        (["header=5", 'target="1"', 'inputs=["23*"]'], "line 5: these column names"),
    ],
)
def test_a_policy_without_rows_keeps_single_rows_at_home(
    root, overrides, message, is_streamed, monkeypatch
):
    if is_streamed:
        monkeypatch.setattr(
            "diamond.runtime.extensions.tables.open.MAX_IN_MEMORY_BYTES", 0
        )
    if "header=5" in overrides:
        write(
            root / "site1/Doe.csv",
            [f"P{i},{20 + i},{i % 2},A,x,y,z" for i in range(60)],
        )
    refuse(load(*(f"data.{each}" for each in overrides)), root, Policy(), message)


def test_copies_of_a_row_count_once(root):
    for copy in range(6):
        write(root / f"site1/day={copy}/a.csv")
    scheme = load('data.files="site{site}/*/*.csv"', "data.categories=[name]")
    refuse(scheme, root, Policy(), "value of `name`")
    write(root / "site1/Doe.csv", ROWS[:1] * 500)
    refuse(load(), root, Policy(examples=500), "trains on fewer than 5")


def test_rows_that_agree_in_the_columns_in_use_are_distinct(root):
    scheme = load("data.inputs=[sick]", "data.target=ward")
    assert Link().open(scheme, root, Policy(rows=6)).num_classes == 2


def test_rows_limits_the_split_and_the_updates(root):
    refuse(load("data.held_out=0.9"), root, Policy(rows=7), "trains on fewer than 7")
    write(root / "site1/Doe.csv", ROWS + ROWS[:2] * 2000)
    scheme = load("data.held_out=0")
    refuse(scheme, root, Policy(rows=10), "an update has fewer than 10")
    Link().open(scheme, root, Policy())


@pytest.mark.parametrize(
    "override", ["data.weight=heavy", "train.loss=cross_entropy(weights = [0, 1])"]
)
def test_weights_cannot_single_out_rows(root, override):
    with pytest.raises(DataError, match="given the weights in the loss"):
        Link().open(load(override), root, Policy(rows=6))


@pytest.mark.parametrize(
    ("overrides", "column"),
    [
        (["inputs=[]", "categories=[ward]", "missing=mean"], "heavy"),
        (['inputs=["a*", "h*"]'], "heavy"),
        (["inputs=[HEAVY]"], "HEAVY"),
        (["categories=[name]"], "name"),
        (["target=only"], "only"),
        (["weight=heavy"], "heavy"),
        (["group=name"], "name"),
        (["time=heavy", "held_out=0.01"], "heavy"),
    ],
)
def test_columns_holds_for_every_role(root, overrides, column):
    if "inputs=[]" in overrides:
        write(root / "site1/Doe.csv", [row.removeprefix("Patient-") for row in ROWS])
    scheme = load(*(f"data.{each}" for each in overrides))
    policy = Policy(columns=("age", "s*", "ward"), rows=1)
    refuse(scheme, root, policy, f"the scheme uses .*`{column}`.* `columns` are `age`")


def test_arrays_have_columns_rows_and_classes(root):
    policy = Policy(columns=("x", "y", "grade", "same"))
    Link().open(load(data=ARRAYS), root, policy)
    for override, message in {
        'data.inputs="secret"': "uses `secret`",
        'data.inputs="same"': "trains on fewer than 5",
        'data.targets="grade"': "class 2 is trained on fewer than 5",
    }.items():
        refuse(load(override, data=ARRAYS), root, policy, message)


def test_data_without_separate_files_is_checked_whole_and_by_site(root):
    data = TABLE.replace("site{site}", "site1").replace("partition = files", "")
    refuse(load("data.categories=[name]", data=data), root, Policy(), "of `name`")
    scheme = load("data.partition=column(name = only)", "data.held_out=0", data=data)
    with pytest.raises(DataError, match=r"site 1, .* trains on fewer than 5"):
        open_scheme_data(scheme, root, 1, 2, policies=[Policy()])
    scheme = load("data.partition=column(name = ward)", data=data)
    with pytest.raises(DataError, match="uses `ward`"):
        open_scheme_data(scheme, root, policies=[Policy(columns=("age", "sick"))])


def test_files_holds_for_patterns_links_and_weights(root):
    policy = Policy(files=("site*/*.csv", "base"))
    write(root / "site1/private/b.csv")
    for folder in ("base", "ours"):
        (root / folder).mkdir()
        (root / folder / "model.safetensors").touch()
    Link().open(load('train.pretrained="base"'), root, policy)
    for override, file in {
        'data.files="site{site}/**/*.csv"': "private/b.csv",
        'data.held_out="site{site}/private"': "private/b.csv",
        'train.pretrained="ours"': "ours/model.safetensors",
    }.items():
        refuse(load(override), root, policy, f"the scheme reads .*{file}, but")
    refuse(load(data=ARRAYS), root, policy, "a.npz")
    refuse(load(), root, Policy(files=()), "`files` are none")
    (root / "site1/link.csv").symlink_to("private/b.csv")
    refuse(load(), root, policy, "link.csv, a link to `site1/private/b.csv`")
    with pytest.raises(DataError, match="a link to"):
        open_present_sites(load(), root, policies=[policy])


def test_text_cannot_read_what_a_policy_protects(root):
    text = 'data text { files = "site1/Doe.csv"; tokenizer = "site1/a.npz" }'
    scheme = replace(load(), data=load_text(text)[0].data)
    for policy, message in {
        Policy(columns=("age",)): "limits `columns`",
        Policy(rows=5): "limits `rows`",
        Policy(files=("site1/a.npz",)): "reads .*Doe.csv",
        Policy(files=("site1/Doe.csv",)): "reads .*a.npz",
    }.items():
        with pytest.raises(DataError, match=message):
            open_scheme_data(scheme, root, policies=[policy])


def test_only_what_is_described_leaves(root):
    scheme, link = load("data.categories=[ward]"), Link()
    data = link.open(scheme, root, Policy())
    (_, scan), (_, summary) = map(json.loads, link.sent)
    layout, stats, remarks, profile, extras = scan
    assert (extras, summary.get("doubts")) == ([{}] * 4, None)
    assert (remarks, [*map(list, profile)]) == ([[], []], [[], ["age"]])
    assert layout[:4] == [["age"], [0], ["ward"], "sick"]
    assert stats[5:7] == [[["A", "B"]], [[0.0, 1], [1.0, 1]]]
    assert summary["counts"] == [[54, 6, []]]
    assert "Doe" not in "".join(link.sent)
    assert describe_statistics(scheme, data)[2:] == [
        "the names of 3 columns: `age`, `ward`, `sick`",
        "the count, mean and variance of 1 column: `age`",
        "to compare the sites, the rounded mean and spread of 1 column: `age`",
        "the kind and the column of each doubt about the table, without any value",
        "of `ward`, 2 values: `A`, `B`",
        "of `sick`, the classes that occur",
    ]
    balanced = load("train.loss=cross_entropy(weights = balanced)")
    data = Link().open(balanced, root, Policy())
    assert sum(data.counts[0].by_class.values()) == 54
    assert "in each class" in describe_statistics(balanced, data)[-1]


def test_a_run_resumes_whether_or_not_its_files_were_named(root):
    named = Link().open(load(), root).fingerprint
    numbered = Link().open(load(), root, Policy()).fingerprint
    assert named.digests != numbered.digests
    for before, now in ((named, numbered), (numbered, named)):
        saved = match_digests({"fields": dict(before.digests)}, now)
        assert saved["fields"] == now.digests
    write(root / "site1/Doe.csv", ROWS[1:])
    changed = Link().open(load(), root, Policy()).fingerprint
    saved = match_digests({"fields": dict(named.digests)}, changed)
    assert saved["fields"] != changed.digests


def test_targets_that_are_no_classes_stay_at_home_without_a_policy(root):
    write(root / "site1/Doe.csv", [f"P,{i},0.{i + 100},A,,1,1" for i in range(60)])
    link = Link()
    with pytest.raises(DataError, match="which is not a class index"):
        link.open(load(), root)
    assert not link.sent
    link.open(load("train.loss=binary_cross_entropy"), root, Policy())
    assert "0.117" not in link.sent[0]


def iter_mutants(value):
    """Yields copies of a JSON value in which one part is replaced or left out."""
    yield from (True, -1, 10**400, float("nan"), 1e300, "\ud800", [[]], {"a": 1})
    if isinstance(value, list):
        yield value[:-1]
        for index, part in enumerate(value):
            for mutant in (None, *iter_mutants(part)):
                yield [*value[:index], mutant, *value[index + 1 :]]
    if isinstance(value, dict):
        for key, part in value.items():
            yield from (value | {key: mutant} for mutant in iter_mutants(part))


def test_a_malformed_value_names_its_site(root):
    scheme, link = load("data.categories=[ward]"), Link()
    link.open(scheme, root)
    scan, summary = (json.loads(text)[1] for text in link.sent)
    check_scan(scan)
    accepted = []
    for mutant in iter_mutants(scan):
        try:
            check_scan(mutant)
        except ValueError:
            continue
        accepted.append(mutant)
    assert 0 < len(accepted) < 10
    for mutant in ([], *accepted):
        edit = Link(lambda value, m=mutant: m if isinstance(value, list) else value)
        try:
            edit.open(scheme, root)
        except DataError as error:
            assert "site 0" in str(error)
        else:
            assert mutant  # A site may lack a class or a category.
    data = open_scheme_data(load(data=ARRAYS), root, 1, 2)
    num_refused = 0
    for mutant in iter_mutants(summary):
        with pytest.raises(DataError, match="site 0") as error:
            gather_site_metadata(data, Link(lambda _, m=mutant: m).all_gather)
        num_refused += "malformed" in str(error.value)
    assert num_refused > 60


def test_a_site_of_the_mesh_cannot_make_the_others_allocate_a_huge_model(root):
    link = Link(lambda summary: summary | {"classes": 10**9})
    with pytest.raises(DataError, match=r"site 0 sent a malformed .*too many classes"):
        link.open(load(data=ARRAYS), root)
