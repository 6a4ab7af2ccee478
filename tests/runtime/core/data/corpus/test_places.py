"""Each source goes on from its recorded place, whatever has changed."""

import json

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.core.data.place import Place, parse_sizes
from diamond.runtime.core.data.rules import CURRENT
from diamond.runtime.core.training.saving.places import describe_place, measure_batch

MIXED = (
    'sources = [source(name = a, files = "m.npy", weight = {}), '
    'source(name = b, files = "n.npy")]; held_out = 0'
)


class Reader:
    """Reads a corpus in which each token occurs once, as the starts of a run do."""

    def __init__(self, root):
        self.root, self.place, self.notes, self.tokens = root, Place(), [], []
        np.save(root / "m.npy", np.arange(1601))

    def read(self, steps, batch, data='files = "*.npy"', context=8, seed=0):
        settings = f"{data}; batch = {batch}; context = {context}"
        scheme, _ = load_text(f"data text {{ {settings} }}\ntrain {{ seed = {seed} }}")
        first = self.place.next_batch
        place = self.place.resize(measure_batch(scheme, first))
        rules = CURRENT._replace(place=place)
        data = open_scheme_data(scheme, self.root, log=self.notes.append, rules=rules)
        assert data.batch_at(0)["y"].shape == (batch, context)
        for step in range(first, first + steps):
            self.tokens += data.batch_at(step)["y"].ravel().tolist()
        saved = describe_place(place, data.fingerprint, first + steps, {})
        saved = json.loads(json.dumps(saved))
        self.place = Place(parse_sizes(saved["sizes"]), saved["sources"], first + steps)
        return data

    @property
    def is_warned(self):
        return any("may repeat text" in note for note in self.notes)


@pytest.fixture
def reader(tmp_path):
    return Reader(tmp_path)


def test_an_epoch_survives_other_batches_seeds_and_shorter_windows(reader):
    data = 'files = "m.npy"; held_out = 0'
    reader.read(7, 3, data)
    reader.read(2, 17, data)
    reader.read(1, 17, data)
    reader.read(4, 7, data, seed=5)
    reader.read(8, 25, data, context=4)
    assert sorted(reader.tokens) == [*range(1, 1601)]


def test_a_source_keeps_its_place_under_other_names_and_weights(reader):
    np.save(reader.root / "n.npy", np.arange(1600, 2401))
    reader.read(10, 5, 'files = "m.npy"; held_out = 0')
    reader.read(5, 8, MIXED.format(1))
    reader.read(5, 8, 'files = "n.npy"; held_out = 0')
    reader.read(10, 17, MIXED.format(3.25))
    assert sorted(reader.tokens) == [*range(1, 2401)]


@pytest.mark.parametrize("is_served", [False, True])
def test_a_phase_in_tokens_keeps_its_length(reader, is_served):
    np.save(reader.root / "n.npy", np.arange(1600, 4001))
    for steps, batch in (5, 4), (3, 10), (15, 20):
        reader.read(steps, batch, MIXED.format("1 for 1200 tokens, then 0"))
        if is_served:
            reader.place = reader.place._replace(sources={})
    assert len({*reader.tokens}) == len(reader.tokens)
    assert sum(token <= 1600 for token in reader.tokens) == 600


@pytest.mark.parametrize("names", ["az", "za"])
def test_added_shards_leave_the_held_out_text_and_come_before_repeats(reader, names):
    held_out = reader.read(9, 10).held_out()["y"]
    for index, name in enumerate(names):
        np.save(reader.root / f"{name}.npy", 1601 + 403 * index + np.arange(403))
        reader.read(2, 10)
    left = reader.read(0, 10).num_examples - 130
    # Each addition may end in a window that is not full.
    data = reader.read(1, left + 2)
    np.testing.assert_array_equal(data.held_out()["y"], held_out)
    assert {*reader.tokens} >= {*data.sources[""].to_array()[1:]}
    assert {*reader.tokens}.isdisjoint(held_out.ravel()) and not reader.is_warned


def test_small_files_of_text_may_be_added_in_between(reader):
    held_out = []
    for seed, name in enumerate("acb"):
        letters = np.random.default_rng(seed).integers(97, 123, 999, np.uint8)
        (reader.root / f"{name}.txt").write_bytes(letters.tobytes())
        held_out.append(reader.read(1, 2, 'files = "*.txt"').held_out()["y"].tolist())
    assert held_out[0] == held_out[1] == held_out[2] != []


def test_a_longer_context_holds_out_the_same_text(reader):
    texts = [reader.read(2, 4, context=x).held_out_texts[""] for x in (8, 40)]
    assert texts[0].to_array().tolist() == texts[1].to_array().tolist()
    assert len(reader.read(1, 4, context=200).held_out()["y"]) and reader.is_warned


def test_a_corrected_text_is_warned_of_and_does_not_start_over(reader):
    reader.read(5, 8)
    np.save(reader.root / "m.npy", np.append(7, np.arange(1, 1601)))
    reader.read(5, 8)
    assert reader.is_warned and len({*reader.tokens}) > 640 - 8


def test_a_whole_epoch_of_another_text_follows(reader):
    reader.read(5, 10, 'files = "m.npy"; held_out = 0')
    np.save(reader.root / "n.npy", np.arange(2000, 2801))
    reader.read(10, 10, 'files = "n.npy"; held_out = 0')
    assert sorted(reader.tokens[400:]) == [*range(2001, 2801)]
    assert "counts as new" in reader.notes[-1] and not reader.is_warned


def test_the_same_text_in_another_order_is_warned_of(reader):
    """A store that is written late has the added files in the order of their names."""
    reader.read(1, 2)
    np.save(reader.root / "a.npy", np.arange(1601, 2000))
    reader.read(1, 2)
    for name in "am":
        (reader.root / f"{name}.npy").rename(reader.root / f"{name}2.npy")
    reader.read(1, 2)
    assert reader.is_warned
