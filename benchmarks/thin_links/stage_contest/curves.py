"""Trains a trial in one process without a network, to count the steps that it needs."""

import functools
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax

import diamond
from benchmarks.thin_links.frontier.contest import Contest
from benchmarks.thin_links.stage_contest import diamond_stages, torch_stages
from benchmarks.thin_links.stage_contest.trials import (
    BATCH,
    CONTEXT,
    COUNTED_MICROBATCHES,
    FIRST_TARGET,
    Trial,
)
from benchmarks.thin_links.stage_contest.vocabulary import prepare_tokenizer
from diamond.compiler.parallelism.stages.messages import encode_message
from diamond.dsl.load import load_text
from diamond.runtime.core.data import Batch
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.tools.comparison.curves import (
    NO_TARGET,
    Point,
    Spacing,
    Target,
    follow,
)

# An evaluation costs six steps. A curve that seeks a target gets more of them near it,
# and another only needs those at the steps that set the targets.
SEEKING = Spacing(first=500, usual=100, least=25, most=150, is_relative=False)
REGULAR = Spacing(*[FIRST_TARGET // 2] * 4, is_relative=False)


def open_trial(trial: Trial) -> Contest:
    """Opens the trial's model and data, on one device."""
    scheme = load_text(trial.write_scheme())[0]
    root = prepare_tokenizer() if trial.tokens == "bpe" else "."
    data = diamond.open_data(scheme, root)
    return Contest(scheme, scheme.model, data, make_task(scheme, data))


def read_judged(contest: Contest) -> Batch:
    """Returns the 256 held-out windows by which all models are judged."""
    return {name: rows[::2] for name, rows in contest.data.held_out().items()}


@functools.lru_cache(1)
def read_recipe(trial: Trial) -> torch_stages.Recipe:
    """Returns what PyTorch needs to train a rival's trial."""
    contest = open_trial(trial)
    return torch_stages.Recipe(
        trial,
        contest.model,
        contest.initial(),
        contest.stack_batches(),
        read_judged(contest),
        contest.optimizer(),
    )


def train(trial: Trial, num_steps: int, target: float | None) -> list[Point]:
    """Returns the held-out losses until the target is reached, or the steps end."""
    judge = make_judge(trial)
    judges = (partial(judge, average) for average in iter_averages(trial))
    goal = (NO_TARGET, REGULAR) if target is None else (Target(target), SEEKING)
    points = follow(itertools.islice(judges, num_steps), *goal)
    return [(step, round(loss, 4)) for step, loss in points]


def iter_averages(trial: Trial, *, is_compiled: bool = True) -> Iterator[Any]:
    """Trains through the trial's codec, and yields the average after each step."""
    if trial.model != "diamond":
        recipe = read_recipe(trial)
        return torch_stages.train_in_one_process(recipe, is_compiled=is_compiled)
    gradient, _ = _share_functions(trial.tokens)
    return diamond_stages.train_in_one_process(open_trial(trial), gradient)


def make_judge(trial: Trial) -> Callable[[Any], float]:
    """Returns what computes the held-out loss of such an average, without a codec."""
    if trial.model != "diamond":
        return partial(torch_stages.judge, read_recipe(trial))
    contest = open_trial(trial)
    windows = read_judged(contest)
    # Small parts keep the activations in the processor's cache.
    parts = [
        {name: rows[start : start + BATCH] for name, rows in windows.items()}
        for start in range(0, len(windows["x"]), BATCH)
    ]
    # It is compiled now, since later that would take a core from clocked hosts.
    _, loss = _share_functions(trial.tokens)
    loss = loss.lower(contest.task.abstract_params(), parts[0]).compile()
    return lambda average: sum(float(loss(average, x)) for x in parts) / len(parts)


@functools.cache
def _share_functions(tokens: str) -> tuple[diamond_stages.Gradient, Any]:
    """Returns Diamond's gradient and loss, so that each is compiled only once."""
    contest = open_trial(Trial("diamond", tokens=tokens))
    return diamond_stages.make_gradient(contest), jax.jit(contest.task.loss)


def count_bytes(model: str, tokens: str) -> float:
    """Returns the bytes in which a token crosses a boundary, forward and back."""
    narrow = Trial(model, tokens=tokens).shape.narrow
    if model != "diamond":
        return sum(codec.count_bytes(narrow) for codec in torch_stages.CODECS[model])
    num_tokens = BATCH * CONTEXT // COUNTED_MICROBATCHES
    values = jax.ShapeDtypeStruct((num_tokens, narrow), "float32")
    encoders = (
        partial(encode_message, diamond_stages.CODEC, is_gradient=is_gradient)
        for is_gradient in (False, True)
    )
    return sum(jax.eval_shape(encode, values).size for encode in encoders) / num_tokens
