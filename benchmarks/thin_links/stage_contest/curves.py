"""Trains a trial in one process without a network, to count the steps that it needs."""

import functools
import itertools
from collections.abc import Iterator
from functools import partial

import jax

import diamond
from benchmarks.thin_links.frontier.contenders import TARGET
from benchmarks.thin_links.frontier.contest import Contest
from benchmarks.thin_links.stage_contest import torch_stages
from benchmarks.thin_links.stage_contest.trials import Trial
from diamond.dsl.load import load_text
from diamond.runtime.comparison.curves import Judge, Point, Spacing, Target, follow
from diamond.runtime.tasks.task import make_task

SPACING = Spacing(first=60, usual=20, least=3, most=50, is_relative=False)


def open_trial(trial: Trial) -> Contest:
    """Opens the trial's model and data, on one device."""
    scheme = load_text(trial.write_scheme())[0]
    data = diamond.open_data(scheme)
    return Contest(scheme, scheme.model, data, make_task(scheme, data))


@functools.lru_cache(1)
def read_recipe(trial: Trial) -> torch_stages.Recipe:
    """Returns what PyTorch needs to train a rival's trial."""
    contest = open_trial(trial)
    return torch_stages.Recipe(
        trial,
        contest.model,
        contest.initial(),
        contest.stack_batches(),
        contest.judged(),
        contest.optimizer(),
    )


def train(trial: Trial, num_steps: int) -> list[Point]:
    """Returns the held-out losses until the target is reached, or the steps end."""
    is_ours = trial.contender == "diamond"
    judges = _iter_our_judges(trial) if is_ours else _iter_their_judges(trial)
    points = follow(itertools.islice(judges, num_steps), Target(TARGET), SPACING)
    return [(step, round(loss, 4)) for step, loss in points]


def _iter_our_judges(trial: Trial) -> Iterator[Judge]:
    """Trains without the codec, which would need four stages and twice the time."""
    contest = open_trial(trial)
    program = diamond.compile(contest.scheme)
    snapshot = contest.make_snapshot(program.plan)
    state = program.init(jax.random.key(trial.seed))
    for step in itertools.count():
        state, _ = program.step(state, contest.data.batch_at(step))
        yield snapshot(state)


def _iter_their_judges(trial: Trial) -> Iterator[Judge]:
    recipe = read_recipe(trial)
    for average in torch_stages.train_in_one_process(recipe):
        yield partial(torch_stages.judge, recipe, average)
