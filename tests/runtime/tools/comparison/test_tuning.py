"""Each row is tuned in its settings, judged at the right steps, and trained once."""

import jax.numpy as jnp
import numpy as np
import pytest

import diamond
from diamond.dsl.diagnostics.source import Source
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.comparison.grid import Grid
from diamond.runtime.tools.comparison.tuning import Tuning
from diamond.runtime.tools.comparison.variants import Variant, VariantLoader

RATE, OUTER = "train.optimizer.lr", "replicas.site.consistency.outer.lr"
DILOCO = "consistency = local(every = 5, outer = nesterov)"


def write(rate="0.01", replicas="", train=""):
    return f"""
    train {{ optimizer = sgd(lr = {rate}); steps = 20; {train} }}
    mesh {{ site = 2 }}
    hardware {{ device = a100; link site = 1 Gbit/s, 1 ms }}
    replicas over site {{ {replicas} }}
    """


LOADER = VariantLoader(lambda *_: None, read=lambda text: Source("a", text))


def list_settings(text, *lists):
    return [*Tuning(LOADER, lists).load(Variant(text, ()))]


def compare(schemes, factor=1, start=0.0, x=1, **options):
    """The gradient is constant, so the loss is minus the sum of the rates."""
    return diamond.compare(
        schemes,
        model=lambda rngs: {"w": jnp.full(1, start)},
        loss=lambda model, batch: factor * jnp.mean(batch["x"] @ model["w"]),
        data=diamond.dataset({"x": np.full((80, 1), x, "f")}, batch=8, held_out=0.1),
        progress=False,
        **{"seeds": 1} | options,
    )


def test_a_row_skips_the_paths_that_it_lacks():
    lists = [f"{OUTER}=0.4", f"{OUTER}=0.9"], ["train.optimizer.b1=0.8"], [f"{RATE}=1"]
    assert list_settings(write(), *lists) == [(f"{RATE}=1",)]
    assert list_settings(write(replicas=DILOCO), *lists) == [
        (f"{OUTER}={x}", f"{RATE}=1") for x in (0.4, 0.9)
    ]


@pytest.mark.parametrize(
    ("override", "message"),
    [
        (f"{OUTER}s=1", "has no argument `lrs`"),
        (f"{OUTER}=-1", "must be"),
        ("train.optimizer=sgd(lr = 1, b1 = 0.5)", "has no argument `b1`"),
    ],
)
def test_a_path_of_no_row_and_a_wrong_value_are_errors(override, message):
    variants = [Variant(text, ()) for text in (write(), write(replicas=DILOCO))]
    with pytest.raises(diamond.SchemeError, match=message):
        Grid(variants, LOADER, [[override]])


@pytest.mark.parametrize(
    ("schedule", "name"),
    [
        ("warmup_cosine(peak = 0.1, warmup = 8, end = 0.01)", "peak"),
        ("cosine_decay_schedule(init_value = 1, decay_steps = 9)", "init_value"),
        (
            "linear_schedule(init_value = 0, end_value = 1, transition_steps = 9)",
            "end_value",
        ),
    ],
    ids=range(3),
)
def test_a_number_sets_the_peak_of_a_schedule(schedule, name):
    assert list_settings(write(schedule), [f"{RATE}=2"]) == [(f"{RATE}.{name}=2",)]
    mixed = [f"{RATE}=2", f"{RATE}=cosine(peak = 2)"]
    assert list_settings(write(schedule), mixed) == [(text,) for text in mixed]


def test_a_constant_that_is_a_schedule_is_not_replaced():
    with pytest.raises(InvalidSchemeError, match="would replace the schedule `cosine`"):
        list_settings("let rate = cosine(peak = 1)" + write("rate"), ["rate=2"])


def test_the_table_tells_of_each_row_s_search():
    schemes = {"DDP": write(), "DiLoCo": write(replicas=DILOCO)}
    table = compare(
        {name: diamond.loads(text) for name, text in schemes.items()},
        tune={RATE: [0.01, 0.02], OUTER: [0.4, 0.9]},
    )
    text = " ".join(str(table).split())
    assert (
        f"DDP 2 settings {RATE}=0.02 DiLoCo 4 settings {RATE}=0.02 {OUTER}=0.9" in text
    )
    assert f"the best {RATE} of `DDP` and `DiLoCo` is at its upper end" in text
    losses = [trial["curve"][-1][1] for trial in table.rows[0]["search"]]
    assert losses == pytest.approx([-0.2, -0.4])
    # Without `evaluate`, the points lie where the rounds end.
    steps = [row["step"] for row in table.evaluations if row["label"] == "DiLoCo"]
    assert steps == [5, 10, 15, 20]


@pytest.mark.parametrize(
    ("period", "steps"), [("7", [7, 14, 20]), ("2 rounds", [10, 20])]
)
def test_curves_follow_evaluate(period, steps, tmp_path):
    compare(diamond.loads(write(replicas=DILOCO)), journal=tmp_path / "journal")
    scheme = diamond.loads(write(replicas=DILOCO, train=f"evaluate = {period}"))
    table = compare(scheme, journal=tmp_path / "journal")
    assert [row["step"] for row in table.evaluations] == steps


def test_python_repeats_no_finished_training_but_any_other(tmp_path):
    def train(**options):
        names = set()
        table = compare(
            diamond.loads(write()),
            journal=tmp_path / "journal",
            log=lambda metrics, step: names.update(metrics),
            **options,
        )
        return {name.split("/")[1] for name in names}, table.rows[0]["mean"]

    assert train() == ({"seed_0"}, pytest.approx(-0.2))
    assert train(seeds=2) == ({"seed_1"}, pytest.approx(-0.2))
    assert train(factor=2) == ({"seed_0"}, pytest.approx(-0.8))
    assert train(x=2) == ({"seed_0"}, pytest.approx(-0.8))
    assert train(start=1.0) == ({"seed_0"}, pytest.approx(0.8))
