"""Secret samples, the groups that own their rows, and the accountant."""

import numpy as np
import pytest
from PIL import Image
from scipy import stats

import diamond
from diamond.compiler.step.task import EXAMPLE_INDICES, KEYS, NOISE_SCALES, WEIGHTS
from diamond.dsl.legality.privacy import count_group_devices
from diamond.dsl.load import load_text
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.extensions.privacy import accounting
from diamond.runtime.extensions.privacy.accounting import (
    Mechanism,
    calibrate_sigma,
    compute_epsilon,
)
from diamond.runtime.extensions.privacy.sampling import (
    PrivateBatches,
    draw_sample,
    number_examples,
    plan_sampling,
)
from diamond.runtime.failures import DataError, SetupError
from tests.helpers.chats import make_turns, write_chats, write_tokenizer
from tests.helpers.private import open_draws, open_private, write_private

MESH = "mesh { host = 2; chip = 4 }\nreplicas over host { %s }\n%s"
CHIPS, ZERO = "replicas over chip { %s }", "parallelism { zero(%s) over chip }"


def test_rows_are_drawn_independently_and_equally_often():
    samples = [draw_sample(50, 5, room=50) for _ in range(4000)]
    counts = np.bincount(np.concatenate(samples), minlength=50)
    assert stats.binom.sf(counts.max() - 1, 4000, 0.1) > 1e-10
    assert stats.binom.cdf(counts.min(), 4000, 0.1) > 1e-10
    assert all(len({*rows.tolist()}) == len(rows) for rows in samples)
    assert np.var([*map(len, samples)]) == pytest.approx(4.5, rel=0.2)


def test_a_sample_that_is_too_large_is_thinned_without_favour():
    samples = [draw_sample(20, 16, room=4) for _ in range(2000)]
    assert {*map(len, samples)} == {4}
    assert stats.chisquare(np.bincount(np.concatenate(samples))).pvalue > 1e-9


@pytest.mark.parametrize(
    ("host", "inner", "has_sites", "expected"),
    [
        ("", CHIPS % "", False, 8),
        ("centralization = allreduce(algorithm = ring)", ZERO % "stage = 3", False, 8),
        ("", CHIPS % "", True, 4),
        ("compression = cast", CHIPS % "", False, 4),
        ("compression = none for 2 steps, then int8", CHIPS % "", False, 4),
        ("consistency = local(every = 2)", CHIPS % "", False, 4),
        ("centralization = parameter_server(backup = 1)", CHIPS % "", False, 4),
        ("centralization = allreduce(reduce = adasum)", CHIPS % "", False, 4),
        ("", CHIPS % "compression = int8", False, 1),
        ("", ZERO % "compression = int8", False, 1),
    ],
)
def test_the_noise_is_whole_before_anything_but_a_plain_sum(
    host, inner, has_sites, expected
):
    scheme, _ = load_text(write_private(MESH % (host, inner)))
    assert count_group_devices(scheme, has_sites=has_sites) == expected


def open_numbered(layout, num_processes=1, **options):
    scheme, _ = load_text(write_private(layout))
    rows = {"x": np.arange(64.0)[:, None], "y": np.zeros(64, int)}
    data = diamond.dataset(rows, batch=16, held_out=0, **options)
    data = number_examples(data).flat
    sampling = plan_sampling(scheme, data, num_processes)
    return sampling, PrivateBatches(data, sampling, 13, lambda _: None, num_processes)


@pytest.mark.parametrize(
    ("host", "num_processes", "num_parts", "group_size"),
    [("", 1, 1, 8), ("", 2, 2, 8), ("compression = int8", 1, 2, 4)],
)
def test_no_row_is_in_two_parts_and_no_key_in_two_places(
    host, num_processes, num_parts, group_size
):
    sampling, draws = open_numbered(MESH % (host, CHIPS % ""), num_processes)
    assert (sampling.num_parts, sampling.group_size) == (num_parts, group_size)
    owners, keys, room = {}, [], sampling.room
    for part in [*range(num_parts)] * 150:
        batch = draws.batch_at(0, slice(part * room, (part + 1) * room))
        for row in batch["x"][batch[WEIGHTS] > 0, 0].tolist():
            assert owners.setdefault(row, part) == part
        keys += map(bytes, batch[KEYS])
    assert len(owners) == 64 and len({*keys}) == len(keys)
    assert {*batch[WEIGHTS].tolist()} <= {0, 8 / 16}


def test_a_process_does_not_draw_the_part_of_another():
    _, draws = open_numbered(MESH % ("", CHIPS % ""), num_processes=2)
    with pytest.raises(SetupError, match="side by side"):
        draws.batch_at(0)


def test_a_smaller_site_adds_more_noise(tmp_path):
    for site, size in enumerate((40, 400)):
        np.savez(tmp_path / f"{site}.npz", x=np.ones((size, 2)), y=np.arange(size) % 2)
    data = 'arrays { file = "{site}.npz"; batch = 16; partition = files }'
    text = write_private("mesh { site = 2 }\nreplicas over site { }", data=data)
    scales = open_draws(open_private(text, tmp_path)).batch_at(0)[NOISE_SCALES]
    assert scales[0] > 1.5 * scales[-1]


def test_the_seed_decides_no_sample_noise_dropout_or_augmentation(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        for index in range(2):
            pixels = np.arange(64, dtype=np.uint8).reshape(8, 8)
            Image.fromarray(pixels).save(tmp_path / name / f"{index}.png")
    data = 'images { files = "."; size = [8, 8]; batch = 4; held_out = 0; '
    scheme, _ = load_text(write_private(data=data + "augment = [crop] }"))
    data = open_scheme_data(scheme, tmp_path)
    sampling = plan_sampling(scheme, data, 1)
    first, second = (
        PrivateBatches(data, sampling, 13, lambda _: None).batch_at(0) for _ in "12"
    )
    for name in ("x", KEYS, EXAMPLE_INDICES):  # All images are equal.
        assert not np.array_equal(first[name], second[name]), name


def test_a_conversation_decides_nothing_but_its_own_row(tmp_path):
    write_tokenizer(tmp_path)
    data = """chats { files = "{site}.jsonl"; partition = files; held_out = 0; batch = 2
        tokenizer = "tokenizer.json"; template = plain }"""
    model = "transformer { context = 128; positions = rope }"
    layout = "mesh { site = 2 }\nreplicas over site { }"
    scheme, _ = load_text(write_private(layout, model=model, data=data))
    for site, first in enumerate(["a", "a" * 20]):
        answers = first, *("b" * size for size in range(2, 9))
        write_chats(tmp_path / f"{site}.jsonl", [make_turns("?", x) for x in answers])
    # A served site opens its data this way too.
    sites = open_scheme_data(scheme, tmp_path).datasets.values()
    first, second = (data.arrays["x"][data.train_rows] for data in sites)
    assert len(first) == len(second) == 8 and (first != second).any(1).sum() == 1


def test_finished_batches_are_refused():
    data = diamond.dataset(lambda step: {"x": np.ones((4, 2)), "y": np.zeros(4, int)})
    with pytest.raises(DataError, match="sample by number"):
        number_examples(data)


# Opacus 1.6's PRV accountant gave the last column, at an `eps_error` of 0.003.
@pytest.mark.fast_cases("1-100-1000")
@pytest.mark.parametrize(
    ("sigma", "expected", "steps", "num_rows", "delta", "epsilon"),
    [
        (1.1, 256, 14_062, 60_000, 1e-5, 2.3847),
        (4, 100, 10_000, 10_000, 1e-5, 0.9499),
        (1, 100, 1000, 10_000, 1e-5, 1.8314),
        (0.8, 100, 100_000, 100_000, 1e-6, 2.9176),
    ],
)
def test_epsilon_is_that_of_another_accountant(
    sigma, expected, steps, num_rows, delta, epsilon
):
    mechanism = Mechanism(num_rows, expected, 2 * expected, steps)
    found = compute_epsilon(mechanism, sigma, delta, near=epsilon)
    assert found == pytest.approx(epsilon, rel=0.01)


def test_thinning_is_accounted_for():
    loose, tight = (Mechanism(1437, 128, room, 300) for room in (179, 144))
    assert compute_epsilon(loose, 2.5, 1e-5, 3) == pytest.approx(2.748, abs=0.005)
    assert compute_epsilon(tight, 2.5, 1e-5, 3) == pytest.approx(4.13, abs=0.02)


@pytest.mark.fast_cases("10-1")
@pytest.mark.parametrize("epsilon", [0.01, 1, 100])
@pytest.mark.parametrize("expected", [10, 1000])
def test_the_noise_is_just_enough(epsilon, expected):
    mechanism = Mechanism(1000, expected, 3 * expected, 50)
    sigma = calibrate_sigma(mechanism, epsilon, 1e-5)
    spent = [
        compute_epsilon(mechanism, x, 1e-5, epsilon) for x in (sigma, sigma / 1.01)
    ]
    assert spent[0] <= epsilon < spent[1]


def test_rows_that_are_sampled_less_often_than_delta_still_get_noise():
    mechanism = Mechanism(200_000, 16, 34, 10)  # A row is sampled with 8e-4.
    sigma = calibrate_sigma(mechanism, 3, 1e-3)
    assert 0.2 < sigma < 0.5
    assert compute_epsilon(mechanism, sigma, 8e-5, near=3) <= 3


@pytest.mark.parametrize("answer", [0, np.inf])
def test_the_search_for_the_noise_ends_in_both_directions(monkeypatch, answer):
    asked = []

    def answer_always(mechanism, sigma, delta, near):
        asked.append(sigma)
        assert len(asked) < 100, "the search has no end"
        return answer

    monkeypatch.setattr(accounting, "compute_epsilon", answer_always)
    search = calibrate_sigma.__wrapped__  # The cache must not keep these answers.
    if answer:
        with pytest.raises(SetupError, match="raise `delta` or `epsilon`"):
            search(Mechanism(1000, 16, 34, 100), 3, 1e-5)
    else:
        assert search(Mechanism(1000, 16, 34, 100), 3, 1e-5) == min(asked) > 0.01
