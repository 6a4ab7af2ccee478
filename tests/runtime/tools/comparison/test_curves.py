"""Curves: they are those of a run, and are dense where the steps are counted."""

import math
from dataclasses import replace
from functools import partial
from pathlib import Path

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.program import Program
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.registry import FAMILIES
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.training import session as sessions
from diamond.runtime.core.training.metrics import extract_evaluations, read_records
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.comparison.curves import (
    Spacing,
    Target,
    ToTarget,
    count_steps_to,
    follow,
    has_seeded_exchanges,
    reseed,
)
from tests.helpers.chats import make_turns, write_chats, write_tokenizer


def load(replicas="", train="steps = 6", data=""):
    text = f"""
        model mlp {{ width = 8; layers = 1 }}
        data digits {{ batch = 16; {data} }}
        train {{ {train} }}
        mesh {{ host = 2 }}
        replicas over host {{ {replicas} }}
    """
    return load_text(text, "tiny")[0]


@pytest.mark.fast_cases("consistency = local(every = 3)-1")
@pytest.mark.parametrize(
    ("replicas", "num_programs"),
    [("consistency = local(every = 3)", 1), ("compression = ternary", 2)],
)
def test_a_curve_has_the_values_of_a_run_with_that_seed(
    replicas, num_programs, tmp_path, monkeypatch
):
    built, build = [], sessions.build_program
    monkeypatch.setattr(
        sessions, "build_program", lambda *a, **k: built.append(1) or build(*a, **k)
    )
    session = open_session(load(replicas), Path())
    first, other = (dict(ToTarget()(reseed(session, s, Path())).points) for s in (0, 5))
    assert len(built) == num_programs

    diamond.run(load(replicas, "steps = 6; seed = 5; evaluate = 1"), out=tmp_path)
    run = extract_evaluations(read_records(tmp_path / "metrics.jsonl"))
    assert other == {step: run[step]["loss"] for step in (1, 2, 3, 4, 6)}
    assert first[6] != other[6]


ARGUMENTS = {"local": "(every = 2)", "quorum": "(members = 1)"}
SEED_CASES = [
    f"{family} = {row.name}{ARGUMENTS.get(row.name, '')}"
    for family in ("compression", "consistency", "centralization", "redundancy")
    for row in FAMILIES[family]
]


@pytest.mark.slow
@pytest.mark.parametrize("replicas", SEED_CASES)
def test_only_a_program_that_ignores_the_seed_is_shared(replicas):
    if replicas.startswith("redundancy = quorum"):
        replicas += "; consistency = local(every = 2)"
    scheme = load(replicas)
    if has_seeded_exchanges(scheme):
        return
    session = open_session(scheme, Path())

    def trace(seed):
        train = replace(scheme.train, seed=seed)
        program = replace(session, scheme=replace(scheme, train=train)).program
        executables, steps = program.executables, list_step_variants(program.plan)
        texts = [executables.trace_step(due).lower().as_text() for due in steps]
        state = jax.tree.leaves(program.init(jax.random.key(0)))
        return hash((*texts, *(np.asarray(leaf).tobytes() for leaf in state)))

    assert trace(0) == trace(1)


def test_a_codec_with_noise_is_found_in_a_schedule():
    assert has_seeded_exchanges(load("compression = none for 2, then qsgd"))
    assert not has_seeded_exchanges(load("compression = none for 2, then int8"))


def test_drawn_stragglers_depend_on_the_seed():
    assert has_seeded_exchanges(load("centralization = parameter_server(backup = 1)"))
    assert not has_seeded_exchanges(load("centralization = parameter_server"))


def test_a_model_whose_loss_is_not_finite_reaches_nothing(monkeypatch):
    metrics = {"loss": math.inf, "accuracy": 0.9}
    monkeypatch.setattr(Program, "evaluate_parts", lambda *a, **k: [metrics])
    session = open_session(load(), Path())
    ((_, value),) = ToTarget(Target(0.5, "accuracy", True))(session).points
    assert math.isnan(value)


@pytest.mark.parametrize(
    ("data", "metric", "message"),
    [
        ("", "acuracy", "report `loss` and `accuracy`, not `acuracy`"),
        ("held_out = 0", "loss", "no data is held out"),
    ],
)
def test_what_cannot_be_measured_is_refused(data, metric, message):
    session = open_session(load(data=data), Path())
    with pytest.raises(InvalidSchemeError, match=message):
        ToTarget(Target(1, metric))(session)


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("steps", [7, 90, 4000])
def test_few_evaluations_find_the_steps_within_a_percent(steps, sign):
    target = Target(sign / math.sqrt(steps + 0.5), "score", rises=sign < 0)
    judges = (partial(float, sign / math.sqrt(step)) for step in range(1, 10**4))
    points = list(follow(judges, target))
    assert count_steps_to(target, points) == pytest.approx(steps + 0.5, rel=0.01)
    assert len(points) < 40


def test_the_last_step_is_evaluated_if_the_target_is_missed():
    spacing = Spacing(first=20, usual=12, least=4, most=50, is_relative=False)
    points = list(follow([lambda: 2.0] * 50, Target(1), spacing))
    assert [step for step, _ in points] == [20, 32, 44, 50]
    assert count_steps_to(1, points) == math.inf


def test_chats_are_read_again_for_another_seed(tmp_path):
    write_tokenizer(tmp_path / "base")
    write_chats(tmp_path / "a.jsonl", [make_turns(f"{n}?", "Yes.") for n in range(41)])
    scheme = diamond.loads("""
        model transformer { width = 8; heads = 1; layers = 1; context = 64 }
        data chats {
          files = "a.jsonl"; batch = 3
          tokenizer = "base/tokenizer.json"; template = plain
        }
    """)
    session = open_session(scheme, tmp_path)
    other = reseed(session, 1, tmp_path)
    assert (other.data.batch_at(0)["x"] != session.data.batch_at(0)["x"]).any()
