"""The site, and not the scheme, decides what one unit of its `epsilon` is."""

from dataclasses import replace

import numpy as np
import pytest

from diamond.dsl.legality.policy import check_policy
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.extensions.privacy.budget import check_budgets
from diamond.runtime.failures import DataError, SetupError
from tests.helpers.private import write_private

POLICY = Policy(epsilon=8, delta=1e-4)
SITES = "mesh { site = 2 }\nreplicas over site { }"


def load_corpus(data='files = "notes.jsonl"', layout=""):
    model = "transformer { layers = 1; width = 8; heads = 1; context = 16 }"
    return load_text(write_private(layout, model=model, data=f"text {{ {data} }}"))[0]


def list_refusals(scheme, **settings):
    policy = replace(POLICY, **settings)
    return [x.message for x in check_policy(replace(scheme, policy=policy))]


@pytest.mark.parametrize(
    ("data", "layout"),
    [
        ('files = "notes.jsonl"', ""),
        ('files = "notes.txt"; partition = even', SITES),
        ('files = "site{site}.csv"; partition = files', SITES),
    ],
)
def test_text_needs_the_window_that_the_policy_allows(tmp_path, data, layout):
    scheme = load_corpus(data, layout)
    assert "has no `window`" in list_refusals(scheme)[0]
    assert "but the policy requires 17" in list_refusals(scheme, window=17)[0]
    assert not list_refusals(scheme, window=16)
    with pytest.raises(SetupError, match="add `window = 16` to the policy"):
        check_budgets(scheme, tmp_path, {tmp_path / "policy.sent": POLICY})


def test_public_text_needs_no_window():
    assert not list_refusals(load_corpus(""))


def test_the_tokenizer_of_a_model_that_the_site_has_not_listed_sets_no_window():
    scheme = load_corpus()
    model = load_text('model imported { folder = "base" }')[0].model
    scheme = replace(scheme, model=model, data=replace(scheme.data, context=64))
    assert "tokenizer" in list_refusals(scheme, window=64)[0]
    assert not list_refusals(scheme, window=64, models=("0" * 64,))


@pytest.mark.parametrize(
    ("data", "layout"),
    [
        ('table { files = "*.csv"; target = y; batch = 4 }', ""),
        ('table { files = "[0{site}].csv"; target = y; partition = files }', SITES),
        ('arrays { file = "{site}.npz"; batch = 4; partition = files }', SITES),
    ],
)
def test_no_file_is_trained_on_twice(tmp_path, data, layout):
    rows = "".join(f"{i},{i % 2}\n" for i in range(400))
    (tmp_path / "0.csv").write_text(f"x,y\n{rows}")
    (tmp_path / "latest.csv").symlink_to("0.csv")
    np.savez(tmp_path / "0.npz", x=np.eye(99), y=np.arange(99) % 2)
    (tmp_path / "1.npz").hardlink_to(tmp_path / "0.npz")
    scheme, _ = load_text(write_private(layout, data=data))
    with pytest.raises(DataError, match="each of its rows would count twice"):
        open_scheme_data(scheme, tmp_path, policies=[POLICY])
