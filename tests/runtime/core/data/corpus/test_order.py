"""The order of windows: epochs, mixtures, phases, and runs that have begun."""

import hashlib
from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import diamond
from diamond import Scheduled, Text, TextSource
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.runtime.core.checkpoints.compatibility import check_identity
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.corpus import stream
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.corpus.order import Mixture
from diamond.runtime.core.data.corpus.stream import PAGE, Stream
from diamond.runtime.core.data.explain import describe_corpus
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.spec.summaries import summarize


def mix(sources, context, batch_size, seed):
    """Returns the order without blocks, given each source's size and weight."""
    streams = [Stream(k, n, context, seed) for k, (n, _) in sources.items()]
    return Mixture(
        streams, [weight for _, weight in sources.values()], batch_size, seed
    )


def read_order(order, steps):
    """Returns the sources and the first tokens of the rows of some steps."""
    return map(np.concatenate, zip(*map(order.find_windows, steps), strict=True))


@pytest.mark.parametrize("num_windows", [1, 50, 3 * PAGE + 7])
def test_an_epoch_predicts_each_token_once(num_windows):
    size = 4 * num_windows + 3  # The last window overlaps the one before.
    order = mix({"": (size, 1.0)}, 4, num_windows + 1, seed=3)
    epochs = [order.find_windows(epoch)[1] for epoch in range(6)]
    counts = Counter((epochs[0][:, None] + np.arange(1, 5)).ravel().tolist())
    assert sorted(counts) == [*range(1, size)]
    assert sum(counts.values()) == size + 1
    for starts in epochs:
        assert len(np.unique(starts[:, None] + np.arange(1, 5))) > size - 1 - 4
    if num_windows > 1:
        assert len({tuple(starts[:20]) for starts in epochs}) == 6
        assert len({np.median(starts % 4) for starts in epochs}) > 1


def test_a_huge_corpus_is_shuffled_at_once_and_as_it_always_was(monkeypatch):
    size = 2**45
    monkeypatch.setattr(stream, "MAX_SMALL_TOKENS", size)
    order = mix({"web": (size, 1.0)}, 2048, 4096, seed=0)
    starts = order.find_windows(10**6)[1]
    assert len(np.unique(starts)) == 4096
    assert np.histogram(starts, 8, (0, size))[0].min() > 420
    assert abs(np.corrcoef(starts[1:], starts[:-1])[0, 1]) < 0.06
    # A stored run must find its order again in every later release.
    assert (starts[:3] // 2048).tolist() == [10011331900, 11119348177, 9464563794]


@given(st.lists(st.floats(1e-3, 100), min_size=1, max_size=6), st.integers(0, 10**8))
def test_shares_are_exact_from_any_step(weights, step):
    sources = {f"s{i}": (999, weight) for i, weight in enumerate(weights)}
    order = mix(sources, 8, 37, seed=0)
    counts = np.subtract(order.count_rows(step + 9), order.count_rows(step))
    assert counts.sum() == 9 * 37
    assert abs(counts - 9 * 37 * np.divide(weights, sum(weights))).max() <= len(weights)


def test_any_rows_and_every_replica_get_the_mixture():
    weights = {"a": 0.7, "b": 0.25, "c": 0.05}
    order = mix({k: (10**6, x) for k, x in weights.items()}, 8, 768, seed=0)
    sources, _ = read_order(order, range(40))
    for index, weight in enumerate(weights.values()):
        totals = np.cumsum(sources == index)
        shares = (totals[10_000:] - totals[:-10_000]) / 10_000
        assert abs(shares / weight - 1).max() < 0.01
    pairs = mix({"a": (99, 1.0), "b": (99, 1.0)}, 8, 2, seed=0)
    sources, _ = read_order(pairs, range(200))
    assert 0.35 < sources[::2].mean() < 0.65


def test_a_source_goes_on_where_it_was_when_the_weights_change():
    weight = Scheduled(((3.0, 10), (0.0, 5), (1.0, None)))
    mixed = mix({"a": (801, weight), "b": (81, 1.0)}, 8, 4, seed=0)
    assert [mixed.count_rows(n) for n in (10, 15, 20)] == [[30, 10], [30, 30], [40, 40]]
    sources, starts = read_order(mixed, range(20))
    alone = mix({"a": (801, 1.0)}, 8, 40, seed=0)
    assert starts[sources == 0].tolist() == alone.find_windows(0)[1].tolist()


MIXTURE = """
model transformer { layers = 1; width = 8; heads = 1; context = 8 }
data text {
  sources = [
    source(name = web, files = "a.txt", weight = 3 for 64 tokens, then 0),
    source(name = code, files = "b.txt"),
  ]
  held_out = [source(name = x, files = "x.txt"), source(name = y, files = "y.txt")]
  batch = 4
}
train { steps = 4 }
"""


@pytest.fixture
def root(tmp_path):
    for name, size in {"a": 81, "b": 33, "x": 17, "y": 49}.items():
        (tmp_path / f"{name}.txt").write_text(name * size)
    return tmp_path


def test_a_scheme_mixes_its_sources_and_explains_their_epochs(root):
    scheme = load_text(MIXTURE)[0]
    assert load_text(emit_scheme(scheme))[0] == scheme
    data = diamond.open_data(scheme, root)
    rows = [sorted(map(chr, data.batch_at(step)["x"][:, 0])) for step in range(3)]
    assert ["".join(row) for row in rows] == ["aaab", "aaab", "bbbb"]
    assert (data.batch_at(1, slice(1, 3))["x"] == data.batch_at(1)["x"][1:3]).all()
    lines = [line.split() for line in describe_corpus(data, 4).splitlines()]
    assert lines[2:] == [
        ["web", "81", "48", "37.5", "%", "0.60"],
        ["code", "33", "80", "62.5", "%", "2.50"],
    ]


def load_share(steps, share="50 %"):
    text = MIXTURE.replace("64 tokens", share).replace("steps = 4", f"steps = {steps}")
    return load_text(text)[0]


@pytest.mark.parametrize(
    ("steps", "expected"), [(4, 2), (7, 4), ("320 tokens", 5), ("4 epochs", 7)]
)
def test_a_phase_may_last_for_a_share_of_the_run(root, steps, expected):
    scheme = load_share(steps)
    assert load_text(emit_scheme(scheme))[0] == scheme
    data = diamond.open_data(scheme, root)
    has_web = [ord("a") in data.batch_at(step)["x"] for step in range(9)]
    assert has_web == [True] * expected + [False] * (9 - expected)


def test_a_run_whose_new_length_moves_a_phase_does_not_resume_unasked(root):
    def describe(steps):
        scheme = load_share(steps)
        return describe_run(
            scheme, "mesh", diamond.open_data(scheme, root).fingerprint.digests
        )

    check_identity(describe(3), describe(4))
    with pytest.raises(SetupError, match=r"`web`: saved 2, now 4\n.*--change"):
        check_identity(describe(4), describe(8))


def test_a_share_is_refused_where_it_has_no_meaning():
    with pytest.raises(SchemeError, match="more than 0 % and at most 100 %"):
        load_share(4, "0 %")
    rule = Scheduled(
        ((diamond.Synchronous(), diamond.Percent(9)), (diamond.Local(every=2), None))
    )
    with pytest.raises(ValueError, match="phases in steps"):
        diamond.Replicas("site", consistency=rule)


def test_each_held_out_text_has_its_own_loss(root):
    (root / "s.diamond").write_text(MIXTURE)
    metrics = diamond.run(
        diamond.load(root / "s.diamond"), root / "run", root=root
    ).metrics
    assert metrics["x/loss"] != metrics["y/loss"]
    mean = (2 * metrics["x/loss"] + 6 * metrics["y/loss"]) / 8
    assert metrics["loss"] == pytest.approx(mean, rel=1e-5)


def test_a_fraction_is_held_out_of_each_source(root):
    sources = TextSource("a", "a.txt"), TextSource("b", "b.txt")
    data = open_text(Text(sources=sources), ReadOptions(root), 8)
    examples = data.held_out()["x"]
    letters = {k: {*examples[x].ravel()} for k, x in data.held_out_by_name().items()}
    assert letters == {"a": {ord("a")}, "b": {ord("b")}}


def test_held_out_files_are_not_trained_on(root):
    with pytest.raises(DataError, match=r"x\.txt is also held out"):
        open_text(Text(files="*.txt", held_out="x.txt"), ReadOptions(root), 8)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("batch = 4", 'files = "a.txt"', "`files` and `sources` both"),
        ("name = y", "name = x", "two sources named `x`"),
        ('"b.txt"', '"../b.txt"', "outside the scheme's directory"),
        (
            '64 tokens, then 0),\n    source(name = code, files = "b.txt"',
            "9, then 0",
            "after 9 steps",
        ),
    ],
)
def test_unusable_sources_are_refused(old, new, message):
    with pytest.raises(diamond.SchemeError, match=message):
        load_text(MIXTURE.replace(old, new))


def test_no_source_trains_on_what_another_holds_out(root):
    sources = TextSource("all", "*.txt"), TextSource("best", "a.txt")
    with pytest.raises(DataError, match=r"a\.txt is in two sources"):
        open_text(Text(sources=sources), ReadOptions(root), 8)
    assert open_text(Text(sources=sources, held_out=0), ReadOptions(root), 8)


def test_the_site_of_a_run_that_has_begun_describes_its_data_as_before(root):
    scheme = diamond.Scheme("a", diamond.Transformer(), Text(2, "a.txt"))
    data = open_text(scheme.data, ReadOptions(root, rules=Rules(began_in=3)), 8)
    digest = summarize(scheme, data, 0)["preprocessing"]
    assert digest == hashlib.sha256(b"{}").hexdigest()
