"""The contest of stages treats all alike, and its rivals compute what they should."""

import itertools
import math
from collections import Counter

import jax
import numpy as np
import pytest

from benchmarks.thin_links.frontier.contenders import FRESH_SEEDS
from benchmarks.thin_links.stage_contest import report, trials
from benchmarks.thin_links.stage_contest.results import Results
from benchmarks.thin_links.stage_contest.trials import Pace, Run, Schedule, Trial
from diamond.runtime.tools.comparison.journal import Journal
from tests.helpers.machines import needs_network


def test_the_table_comes_from_equal_tuning_and_fresh_seeds(tmp_path):
    trained, paced, clocked = [], [], []

    def train(trial, num_steps, target):
        trained.append((trial, num_steps))
        # The lowest rate diverges, and only the subspace network likes the highest.
        lowest, middle, highest = trials.LEARNING_RATES[trial.optimizer]
        if trial.lr == lowest:
            return [(num_steps, math.nan)]
        costs = {"plain": 1, "diamond": 1.1, "subspace": trial.seed / 10, "lone": 4}
        cost = max(costs[trial.model], 1)
        cost += trial.lr != (highest if trial.model == "subspace" else middle)
        steps = range(100, num_steps + 1, 100)
        return [(step, trial.seed - step / cost) for step in steps]

    def measure_paces(trial, schedule):
        paced.append((trial.model, schedule))
        unit = {"direct": 1, "relayed": 2, "gpipe": 4, "1f1b": 5}[schedule.kind]
        unit -= schedule.is_compiled
        count = schedule.num_microbatches
        seconds = {"2mbit": unit * count / 2, "500kbit": unit * 16 / count}
        return {rate: Pace(x, 200, 6) for rate, x in seconds.items()}

    def clock(trial, schedule, rate, target):
        clocked.append((trial.lr, trial.seed, schedule, rate, target))
        return Run(670, 693)

    results = Results(
        tmp_path / "journal",
        curve=train,
        bytes=lambda model, tokens: 512 if model == "plain" else 20,
        paces=measure_paces,
        clock=clock,
    )
    steps, times, runs = tables = report.format_tables(results)
    assert "| Diamond | 0.012 | 25.6 | 1.10" in steps
    assert "| subspace network | 0.024 | 25.6 | 2.20 (2.10 to 2.30) |  |" in steps
    assert "| last stage alone | 0.012 |  | over 3.00 |" in steps
    assert "| 0.5 | Diamond, relayed | 8 | 4.00 s | 3.0 % | 2,640 s | 0.50 |" in times
    assert "| 2, gpipe | 3.00 s |  | 3,960 s | 0.167 (0.159 to 0.175) |" in times
    assert "| 3 | 660 steps, 660 s | 670 steps, 693 s | 1.05 | 0.175 (0.167 to" in runs
    tuned = Counter((*x[:2], length) for x, length in trained if x.seed == 0)
    lengths = [(key[2], n) for key, n in tuned.items()]
    assert lengths == 4 * [(200, 3), (600, 2)] + 2 * [(200, 3)]
    assert {trial.seed for trial, _ in trained} == {0, *FRESH_SEEDS}
    assert set(Counter(trained + paced).values()) == {1}
    assert clocked == [
        *((0.012, x, Schedule(2, "direct"), "2mbit", x - 600) for x in FRESH_SEEDS),
        *((0.012, x, Schedule(8, "direct"), "500kbit", x - 600) for x in FRESH_SEEDS),
        (0.024, 21, Schedule(2, "gpipe", is_compiled=True), "2mbit", 21 - 600),
    ]
    assert report.format_tables(Results(tmp_path / "journal")) == tables
    assert report.MISSING in report.format_tables(Results(tmp_path / "empty"))[0]

    # A seed that gives up counts with its last step, which makes the mean a bound.
    key = "curve", *Trial("subspace", lr=0.024, seed=23), trials.MAX_STEPS, 23 - 600
    Journal([tmp_path / "journal"], print).put(key, [(trials.MAX_STEPS, 0)])
    steps, times, _ = report.format_tables(Results(tmp_path / "journal"))
    assert "| over 2.43 (2.10 to 3.00) |" in steps
    assert "| over 4,380 s | under 0.151 (0.122 to 0.175) |" in times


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

    recipe = curves.read_recipe(Trial("subspace"))
    first, second, *_ = torch_stages.make_stages(recipe)
    streams = []
    first.blocks[0].register_forward_hook(lambda _, inputs, y: streams.append(y))
    second.blocks[0].register_forward_hook(
        lambda _, inputs, y: streams.append(inputs[0])
    )
    tokens = recipe.read_batch(0)[0][:2]
    second(sent := first(tokens, tokens), tokens)
    assert sent.shape == (2, trials.CONTEXT, 16)
    torch.testing.assert_close(*streams, atol=1e-5, rtol=0)


@needs_network
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gpipe", "1f1b", "direct"])
def test_the_hosts_train_what_one_process_does(kind):
    pytest.importorskip("torch", reason="needs torch")
    from benchmarks.thin_links.stage_contest import curves, hosts, timing

    trial = Trial("diamond" if kind == "direct" else "plain")
    schedule = Schedule(trials.COUNTED_MICROBATCHES, kind)
    with hosts.start_hosts(trial, schedule, "1gbit", period=3) as (_, snapshots):
        *_, snapshot = itertools.islice(snapshots, 4)
    # The first step has a learning rate of zero, so it leaves the initial weights.
    first, _, expected = (
        [np.asarray(x).copy() for x in jax.tree.leaves(average)]
        for average in itertools.islice(
            curves.iter_averages(trial, is_compiled=False), 3
        )
    )
    found = jax.tree.leaves(timing.join_averages(trial, snapshot))
    for a, b, start in zip(found, expected, first, strict=True):
        assert np.linalg.norm(a - b) < 0.02 * np.linalg.norm(b - start)
