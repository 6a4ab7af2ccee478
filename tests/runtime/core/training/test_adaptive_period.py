"""Adaptive periods, from the plan to the log of a run that is resumed."""

import itertools
import json
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from click.testing import CliRunner

import diamond
from diamond.compiler.plan.periods import choose_by_loss
from diamond.compiler.plan.plan import (
    find_due_exchanges,
    list_step_variants,
    set_course,
)
from diamond.compiler.plan.step_bytes import make_byte_counter
from diamond.compiler.plan.text import format_plan
from diamond.compiler.program.program import Program
from diamond.dsl.load import load_text
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.cli.command import diamondc
from diamond.runtime.core.training.metrics import read_records
from diamond.runtime.core.training.saving.program_reader import ProgramReader
from diamond.runtime.extensions.policy.daily_limit import enforce_policies
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.tools.explanation.sections import explain_session
from tests.helpers.launching import launch, scheme_in
from tests.helpers.plans import parse_plan

BY_RATE = "local(every = 2, adaptive = by_rate(longer = [4, 8]))"
BY_LOSS = "local(every = 1, adaptive = by_loss(longer = [2, 4, 8]))"
ROUND_BYTES = 4 * 610  # Each of two members sends the whole model.


def write(rule, rest="", *, mesh="site = 2", lr="0.4, momentum = 0.8", steps=64):
    return f"""
        model mlp {{ width = 8; layers = 1 }}
        data digits {{ batch = 48 }}
        train {{ optimizer = sgd(lr = {lr}); steps = {steps} }}
        mesh {{ {mesh} }}
        replicas over site {{ consistency = {rule} }}
        {rest}
    """


def load(*args, **options):
    return load_text(write(*args, **options))[0]


def open_text(*args, **options):
    return open_session(load(*args, **options), Path())


def read_log(run):
    records = read_records(run / "metrics.jsonl")
    return {each["step"]: each for each in records if "loss" in each}


def test_by_rate_squares_the_fall_of_the_rate_and_sits_out_the_warm_up():
    # From its peak at step 16, the rate falls by 1/6 at each mark: the squares of the
    # ratios are 1.44, 2.25 and exactly 4.
    session = open_text(BY_RATE, lr="warmup_linear(peak = 0.3, warmup = 16)")
    plan = session.plan
    assert plan.adaptive_agreement.course == ((0, 2), (32, 4), (40, 8))
    due = [step + 1 for step in range(64) if find_due_exchanges(plan, step)]
    assert due == [*range(2, 33, 2), 36, 40, 48, 56, 64]
    assert plan.wire_bytes()["site"] * 64 == pytest.approx(21 * ROUND_BYTES)
    assert parse_plan(format_plan(plan)) == plan
    assert "from step 40: every 8, 3 rounds" in explain_session(session)


def test_by_rate_refuses_an_optimizer_whose_rate_it_cannot_see():
    scheme = load(BY_RATE, lr="cosine(peak = 0.1)")
    with pytest.raises(ValueError, match="cannot read the learning rate"):
        diamond.compile(scheme, optimizer=optax.sgd(0.1))


@pytest.mark.parametrize(
    ("period", "losses", "expected"),
    [
        (8, (4.0, 2.0, 1.1), 8),
        (8, (4.0, 2.0, 1.0), 4),
        (8, (4.0, 2.0, 0.01), 1),
        (8, (4.0, 2.0, 2.0), 4),  # A plateau.
        (2, (4.0, 5.0, 4.5), 2),  # Never longer again.
        (1, (4.0, 1.0, 2.0), 1),
        (8, (-1.0, -2.0, -3.0), 8),
        (8, (-1.0, -2.0, -2.0), 4),
    ],
)
def test_by_loss_follows_the_root_of_the_loss(period, losses, expected):
    assert choose_by_loss((1, 2, 4, 8), period, *losses) == expected


def test_the_plan_of_by_loss_covers_every_choice_and_bounds_its_bytes():
    inner = "replicas over chip { consistency = local(every = 1, state = average) }"
    rule = BY_LOSS.replace("local(", "local(state = reset, ")
    session = open_text(rule, inner, mesh="site = 2; chip = 2")
    plan, variants = session.plan, set(list_step_variants(session.plan))
    assert len(variants) == 2
    for periods in itertools.permutations((1, 2, 4, 8), 2):
        chosen = set_course(plan, tuple(zip((0, 24), periods, strict=True)))
        assert {find_due_exchanges(chosen, step) for step in range(64)} <= variants
        sent = sum(make_byte_counter(chosen)(step)["site"] for step in range(64))
        assert sent == pytest.approx(64 * chosen.wire_bytes()["site"])
        assert sent < 64 * plan.wire_bytes()["site"]
    policy = diamond.Policy(bytes=2 * 63 * ROUND_BYTES)
    with pytest.raises(InvalidSchemeError, match="would leave this site"):
        enforce_policies(session.scheme, plan, {Path("sent"): policy}, evaluates=False)
    assert "at most 64 rounds" in explain_session(session)


@pytest.mark.parametrize(
    "options",
    [
        {"rule": BY_LOSS},
        {
            # Its noise depends on the number of rounds so far.
            "rule": f"synchronous for 3 steps, then {BY_RATE}; compression = qsgd",
            "lr": "cosine(peak = 0.5)",
            "steps": 35,
        },
        pytest.param(
            {
                "rule": "local(every = 2, outer = slowmo, correction = proximal, "
                "adaptive = by_loss(longer = [4], window = 8)) for 56 steps, "
                "then local(every = 2); compression = none for 5 steps, then int8",
                "rest": "parallelism { zero over chip }",
                "mesh": "site = 2; chip = 2",
            },
            marks=pytest.mark.slow,
        ),
    ],
)
def test_the_program_follows_the_reference(options):
    session = open_text(**options)
    program, engine = session.program, session.make_reference_engine()
    state, truth = program.init(jax.random.key(0)), engine.init(jax.random.key(0))
    session.certify()
    for step in range(session.scheme.train.steps):
        assert program.is_compiled(state)
        state, _ = program.step(state, session.data.batch_at(step))
        truth, _ = engine.step(truth, session.data.batch_at(step))
        mine, expected = program.member_params(state, 1), truth.params[1]
        for a, b in zip(jax.tree.leaves(mine), jax.tree.leaves(expected), strict=True):
            np.testing.assert_allclose(a, b, atol=5e-3 if "rest" in options else 1e-4)
    assert program.periods(state) == engine.periods(truth)
    assert len(program.periods(state)) > 1


def restore(result):
    reader = ProgramReader(result.checkpoint.parent, result.program)
    return reader.restore(result.steps, result.program.abstract_state)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*D063")
def test_a_run_resumed_within_a_window_is_the_same_and_logs_what_it_sent(
    tmp_path, monkeypatch
):
    steps, step = [], Program.step

    def count_rounds(program, state, batch, **options):
        assert program.is_compiled(state)
        state, metrics = step(program, state, batch, **options)
        leaves = jax.tree.leaves(state.params)
        steps.append(all(np.array_equal(*np.asarray(leaf)) for leaf in leaves))
        return state, metrics

    with monkeypatch.context() as patch:
        patch.setattr(Program, "step", count_rounds)
        whole = diamond.run(load(BY_LOSS), tmp_path / "whole")
    diamond.run(load(BY_LOSS, steps=45), tmp_path / "parts")
    parts = diamond.run(load(BY_LOSS), tmp_path / "parts")
    jax.tree.map(np.testing.assert_array_equal, restore(whole), restore(parts))
    assert 8 < sum(steps) < 64
    for run in ("whole", "parts"):
        log = read_log(tmp_path / run)
        for number, record in log.items():
            assert record["sent_bytes"] == {"site": ROUND_BYTES * sum(steps[:number])}
        assert log[10]["period"] == 8 > log[64]["period"]
    file = scheme_in(tmp_path, write(BY_LOSS))
    options = ["--out", str(tmp_path / "whole"), "--format", "json"]
    summary = CliRunner().invoke(diamondc, ["run", str(file), *options]).stdout
    assert json.loads(summary)["wire_bytes_per_step"] == {
        "site": ROUND_BYTES * sum(steps) / 64
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheme", "options"),
    [
        (write(BY_LOSS, mesh="site = 3"), {"may_resize": True}),
        (write(BY_LOSS, "parallelism { zero over c }", mesh="site = 2; c = 2"), {}),
        (write(BY_LOSS, "parallelism { zero over c }", mesh="site = 2; c = 3"), {}),
        (write(f"{BY_LOSS}; compression = int8"), {"may_change": True}),
    ],
    ids=["resized", "resharded", "padded", "changed"],
)
def test_decisions_outlive_a_change_of_the_run(tmp_path, scheme, options):
    first = diamond.run(load(BY_LOSS, steps=56), tmp_path)
    course = first.program.periods(restore(first))
    session = open_session(load_text(scheme)[0], Path())
    second = run_session(session, tmp_path, NoProgress(), **options)
    state = restore(second)
    assert second.program.periods(state)[: len(course)] == course != ((0, 8),)
    assert int(state.rules["period"].windows) == 8


@pytest.mark.slow
def test_other_periods_start_anew(tmp_path):
    diamond.run(load(BY_LOSS, steps=56), tmp_path)
    other = load("local(every = 1, adaptive = by_loss(longer = [2, 8, 16]))")
    result = diamond.run(other, tmp_path, change=True)
    assert result.program.periods(restore(result)) == ((0, 16),)


@pytest.mark.slow
def test_processes_decide_alike(tmp_path):
    process = launch(scheme_in(tmp_path, write(BY_LOSS)), tmp_path / "two")
    _, errors = process.communicate(timeout=300)
    assert process.returncode == 0, errors
    diamond.run(load(BY_LOSS), tmp_path / "one")
    diamond.run(load(BY_LOSS), tmp_path / "reference", engine="reference")
    one, two, truth = (read_log(tmp_path / x) for x in ("one", "two", "reference"))
    for step, record in one.items():
        assert two[step]["period"] == truth[step]["period"] == record["period"]
        assert two[step]["sent_bytes"] == record["sent_bytes"]


def test_sites_refuse_it():
    scheme = load(BY_LOSS)
    check_site_scheme(replace(scheme, replicas=load("local(every = 2)").replicas))
    with pytest.raises(InvalidSchemeError, match="rounds are planned ahead"):
        check_site_scheme(scheme)
