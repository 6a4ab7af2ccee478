"""The contest of stages treats all alike, and its rivals compute what they should."""

import itertools
import math
from collections import Counter

import numpy as np
import pytest

from benchmarks.thin_links.frontier.contenders import FRESH_SEEDS, TARGET
from benchmarks.thin_links.stage_contest import report, trials
from benchmarks.thin_links.stage_contest.results import Results
from benchmarks.thin_links.stage_contest.trials import (
    CONTENDERS,
    RATES,
    Run,
    Schedule,
    Trial,
)
from tests.helpers.machines import needs_network


def test_the_table_comes_from_equal_tuning_and_fresh_seeds(tmp_path):
    trained, clocked = [], []

    def train(trial, num_steps):
        trained.append(trial)
        needed = 100 + 10 * abs(math.log(trial.lr / 3e-3)) + 320 / trial.narrow
        return [(0, TARGET + 1), (num_steps, TARGET + 1 - num_steps / needed)]

    def time_step(trial, schedule, rate):
        bubble = 1 + abs(math.log2(schedule.num_microbatches / 16))
        link = trial.narrow / 16 if rate == "500kbit" else 1
        return link * bubble * (2 if schedule.order == "gpipe" else 1)

    def clock(trial, schedule, rate):
        clocked.append((trial.seed, trial.lr, trial.narrow, schedule[:1], rate))
        return Run(100, 100 if trial.contender == "diamond" else 10 * trial.seed, [5])

    results = Results(
        tmp_path / "journal",
        curve=train,
        pace=time_step,
        estimate=lambda *arguments: (time_step(*arguments), [4]),
        clock=clock,
    )
    rows = list(report.iter_times(results))
    assert "| 2mbit | subspace | 64 | 16, 1f1b | 100, 100, 100 |" in rows[2]
    assert rows[5].endswith("| 210, 220, 230 | 2.20 | 2.20 | 2.10, 2.20, 2.30 |")
    assert "| 0.5 | 100 s | 2.20 (2.10 to 2.30) |" in report.format_summary(results)
    tuned = Counter(trial.contender for trial in trained if trial.seed == 0)
    assert tuned == dict.fromkeys(CONTENDERS, 6)
    widths = dict(zip(RATES, (64, 16), strict=True))
    expected = [(s, 3e-3, widths[x], (16,), x) for s in FRESH_SEEDS for x in RATES]
    assert Counter(clocked) == Counter(2 * expected)
    assert list(report.iter_times(Results(tmp_path / "journal"))) == rows
    assert list(report.iter_predictions(results))[1].endswith("| 1.00 | 1.250 |")


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8, 16])
def test_a_rival_s_codec_has_its_size_and_little_bias(bits):
    torch = pytest.importorskip("torch", reason="needs torch")
    from benchmarks.thin_links.stage_contest.torch_stages import Codec

    torch.manual_seed(0)
    x, codec = 1e-7 * torch.randn(32).expand(4000, 32), Codec(bits)
    packed = codec.pack(x)
    assert (
        packed.shape == (4000, codec.count_bytes(32)) == (4000, 4 * bits + (bits < 16))
    )
    bias = codec.unpack(packed).mean(0) - x[0]
    assert bias.abs().max() < 0.006 * x.abs().max()
    assert not codec.unpack(codec.pack(0 * x)).any()


@pytest.mark.slow
def test_a_subspace_stage_loses_nothing_at_its_boundary():
    torch = pytest.importorskip("torch", reason="needs torch")
    from benchmarks.thin_links.stage_contest import curves, torch_stages

    recipe = curves.read_recipe(Trial("subspace", 16))
    first, second, *_ = torch_stages.make_stages(recipe)
    streams = []
    first.block.register_forward_hook(lambda _, inputs, y: streams.append(y))
    second.block.register_forward_hook(lambda _, inputs, y: streams.append(inputs[0]))
    tokens = recipe.read_batch(0)[0][:2]
    second(sent := first(tokens, tokens), tokens)
    assert sent.shape == (2, trials.CONTEXT, 16)
    torch.testing.assert_close(*streams, atol=1e-5, rtol=0)


@needs_network
@pytest.mark.slow
@pytest.mark.parametrize("order", trials.ORDERS)
def test_the_hosts_train_what_one_process_does(order):
    pytest.importorskip("torch", reason="needs torch")
    from benchmarks.thin_links.stage_contest import curves, hosts, torch_stages

    trial, schedule = Trial("plain", trials.WIDTH), Schedule(4, order, False)
    with hosts.start_hosts(trial, schedule, "1gbit") as (_, snapshots):
        *_, snapshot = itertools.islice(snapshots, 4)
    recipe = curves.read_recipe(trial)
    *_, expected = itertools.islice(torch_stages.train_in_one_process(recipe), 3)
    first = torch_stages.list_parameters(torch_stages.make_stages(recipe))
    found = itertools.chain(*snapshot.averages)
    for a, b, start in zip(found, expected, first, strict=True):
        moved = np.linalg.norm((b - start).detach())
        assert np.linalg.norm(a - b.numpy()) < 0.02 * moved
