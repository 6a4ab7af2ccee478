"""Own metrics and logged values are those of the whole held-out set, or say so."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from sklearn.metrics import mean_squared_error, r2_score

import diamond
from diamond.runtime.assembly.preflight import check_data, describe_narrow_arithmetic
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.metrics import compute_metrics
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.tasks.user_code.example_sums import find_nonlinear
from diamond.runtime.failures import DataError, InvalidSchemeError

RNG = np.random.default_rng(0)
HELD_OUT = {
    "x": RNG.normal(size=(11, 3)).astype(np.float32),
    "mask": RNG.random((11, 3)) < 0.7,
    "y": RNG.normal(size=11).astype(np.float32),
}
BATCH = {name: array[:4] for name, array in HELD_OUT.items()}


class Heads(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(3, 2, rngs=rngs)

    def __call__(self, x, mask=True):
        y = self.linear(jnp.where(mask, x, 0))
        return {"value": y[:, 0], "other": y[:, 1]}


class Head(Heads):
    def __call__(self, x, mask=True):
        return super().__call__(x, mask)["value"]


def errors_of(model, batch):
    return model(batch["x"], batch["mask"])["value"] - batch["y"]


def squares(model, batch):
    return jnp.mean(errors_of(model, batch) ** 2)


def logging(model, batch):
    errors = errors_of(model, batch)
    mse = jnp.mean(errors**2)
    return mse, {"rmse": jnp.sqrt(mse), "worst": abs(errors).max(), "mse": mse}


def scheme_of(devices=1, **train):
    return diamond.Scheme(
        "own",
        train=diamond.Train(**train),
        mesh=[diamond.Axis("chip", devices)],
        replicas=[diamond.Replicas("chip")],
    )


def r2(outputs, batch):
    return r2_score(batch["y"], outputs["value"])


def test_what_is_no_mean_is_computed_over_all_examples():
    with pytest.warns(UserWarning, match="`rmse` and `worst` beside.*over 2 parts"):
        program = diamond.compile(
            scheme_of(2), Heads, logging, batch=BATCH, metrics={"r2": r2}
        )
    state = program.init(jax.random.key(0))
    outputs = program.model(state)(HELD_OUT["x"], HELD_OUT["mask"])
    mse = mean_squared_error(HELD_OUT["y"], outputs["value"])
    worst = np.abs(HELD_OUT["y"] - outputs["value"]).max()
    expected = {"loss": mse, "mse": mse, "rmse": mse**0.5, "worst": worst}
    expected = pytest.approx(expected | {"r2": r2(outputs, HELD_OUT)}, rel=1e-5)
    assert program.evaluate(state, HELD_OUT) == expected
    oracle = ReferenceEngine(program.scheme, program.task)
    assert oracle.evaluate(oracle.init(jax.random.key(0)), HELD_OUT) == expected


@pytest.mark.slow
def test_a_value_that_needs_the_model_is_announced_as_an_average_over_batches():
    def penalized(model, batch):
        mse, aux = logging(model, batch)
        return mse + jnp.sum(model.linear.kernel[...] ** 2), aux

    with pytest.warns(UserWarning, match="`rmse`.*an average over batches"):
        program = diamond.compile(scheme_of(), Heads, penalized, batch=BATCH)
    state = program.init(jax.random.key(0))
    errors = np.abs(errors_of(program.model(state), HELD_OUT))
    worst = [part.max() for part in np.split(errors, [4, 8])]
    expected = np.average(worst, weights=[4, 4, 3])
    assert program.evaluate(state, HELD_OUT)["worst"] == pytest.approx(expected, 1e-5)


def test_ratios_are_found_in_the_trace_whatever_the_values():
    def values(params, batch):
        y, mask = batch["x"] @ params, batch["mask"][:, 0]
        return {
            "accuracy": 100 * jnp.mean((y > 0) == mask) - jnp.sum(params**2),
            "mean": diamond.Mean(jnp.sum(y, where=mask), jnp.sum(mask)),
            "precision": jnp.sum((y > 9) & mask) / jnp.maximum(jnp.sum(y > 9), 1),
            "masked": jnp.mean(y, where=mask),
            "variance": jnp.var(y),
            "first": y[0],
            "count": jnp.sum(y > 9),
            "scaled": jnp.sum(y[jnp.arange(len(y))]) / 3,
            "by_hand": jnp.sum(y) * (1 / len(y)) + jnp.sum(y / y.size),
        }

    found = find_nonlinear(values, jnp.ones(3), BATCH)
    assert found == {"precision", "masked", "variance", "first", "count", "scaled"}


@pytest.mark.slow
def test_the_schemes_metrics_see_the_mask_that_the_loss_passes():
    def loss(model, batch):
        return jnp.mean((model(batch["x"], mask=batch["mask"]) - batch["y"]) ** 2)

    scheme = scheme_of(metrics=[diamond.R2()])
    program = diamond.compile(scheme, Head, loss, batch=BATCH)
    state = program.init(jax.random.key(0))
    outputs = program.model(state)(HELD_OUT["x"], HELD_OUT["mask"])
    expected = r2_score(HELD_OUT["y"], outputs)
    assert program.evaluate(state, HELD_OUT)["r2"] == pytest.approx(expected, 1e-5)


@pytest.mark.slow
def test_a_built_in_loss_takes_a_tree_of_inputs_and_own_metrics():
    class Masked(Head):
        def __call__(self, inputs):
            return super().__call__(inputs["values"], inputs["mask"])

    def nest(arrays):
        return {"values": arrays["x"], "mask": arrays["mask"]}, arrays["y"]

    program = diamond.compile(
        scheme_of(2, loss=diamond.MeanSquaredError()),
        Masked,
        batch=nest(BATCH),
        metrics={"mse": lambda outputs, batch: mean_squared_error(batch[1], outputs)},
    )
    state, _ = program.step(program.init(jax.random.key(0)), nest(BATCH))
    metrics = program.evaluate(state, nest(HELD_OUT))
    assert metrics["mse"] == pytest.approx(metrics["loss"], rel=1e-5)


@pytest.mark.slow
def test_an_ensemble_averages_a_tree_of_outputs():
    scheme = diamond.Scheme(
        "two",
        mesh=[diamond.Axis("seat", 2)],
        parallelism=[diamond.Parallel(diamond.Ensemble(), "seat")],
    )
    with warnings.catch_warnings(action="ignore"):
        program = diamond.compile(
            scheme, Heads, logging, batch=BATCH, metrics={"r2": r2}
        )
    state = program.init(jax.random.key(0))
    errors = np.array([errors_of(program.model(state, i), HELD_OUT) for i in (0, 1)])
    mse = np.mean(errors.mean(axis=0) ** 2)
    oracle = ReferenceEngine(scheme, program.task)
    for metrics in (
        program.evaluate(state, HELD_OUT),
        oracle.evaluate(oracle.init(jax.random.key(0)), HELD_OUT),
    ):
        found = [metrics[name] for name in ("loss", "rmse", "member_loss", "r2")]
        expected = [mse, mse**0.5, np.mean(errors**2), 1 - mse / HELD_OUT["y"].var()]
        assert found == pytest.approx(expected, rel=1e-5)


def by_parts(model, batch):
    return jnp.mean(model.linear(batch["x"]) ** 2)


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("loss", "train", "others", "words"),
    [
        (squares, {"metrics": [diamond.R2()]}, {}, "the model returns a dict"),
        (squares, {}, {"metrics": {"loss": r2}}, "already reports a metric `loss`"),
        (squares, {}, {"metrics": [r2]}, "must be a dict of functions"),
        (squares, {}, {"forward": squares}, "pass both, or omit it"),
        (squares, {}, {"metrics": {"a": r2}, "forward": squares}, "has no row for"),
        (by_parts, {}, {"metrics": {"a": r2}}, "pass `forward="),
        (None, {}, {}, "it returns a dict.*pass a custom `loss`"),
    ],
)
def test_metrics_without_fitting_outputs_are_refused(loss, train, others, words):
    with pytest.raises(ValueError, match=words):
        diamond.compile(scheme_of(**train), Heads, loss, batch=BATCH, **others)


def test_a_function_among_the_schemes_metrics_is_sent_to_the_right_argument():
    with pytest.raises(TypeError, match=r"diamond.run\(.*metrics="):
        diamond.Train(metrics=(r2,))


@pytest.mark.parametrize("offset", [128, 128.0])
def test_arithmetic_in_bytes_is_announced(offset):
    data = diamond.dataset({"x": np.ones((4, 3), np.uint8)}, batch=4).flat
    task = make_task(
        scheme_of(), model=Head, loss=lambda model, b: model(b["x"] - offset).mean()
    )
    notes = list(describe_narrow_arithmetic(data, task))
    assert len(notes) == isinstance(offset, int)


def test_arithmetic_is_found_in_each_narrow_type():
    arrays = {"a": np.ones((4, 3), np.uint8), "b": np.ones((4, 3), np.uint16)}
    task = make_task(
        scheme_of(), model=Head, loss=lambda model, b: model(b["b"] - 1).mean()
    )
    [note] = describe_narrow_arithmetic(diamond.dataset(arrays, batch=4).flat, task)
    assert "uint16, the type of `b`" in note


@pytest.mark.slow
def test_the_schemes_metrics_do_not_get_a_flag_of_training():
    def loss(model, batch):
        return jnp.mean((model(batch["x"], False) - batch["y"]) ** 2)

    program = diamond.compile(
        scheme_of(metrics=[diamond.R2()]), Head, loss, batch=BATCH
    )
    state = program.init(jax.random.key(0))
    expected = r2_score(HELD_OUT["y"], program.model(state)(HELD_OUT["x"]))
    assert program.evaluate(state, HELD_OUT)["r2"] == pytest.approx(expected, 1e-5)


@pytest.mark.slow
def test_a_single_last_example_joins_the_batch_before_it():
    def spread(model, batch):
        return jnp.std(errors_of(model, batch), ddof=1)

    program = diamond.compile(scheme_of(), Heads, spread, batch=BATCH)
    state, five = (
        program.init(jax.random.key(0)),
        {k: x[:5] for k, x in HELD_OUT.items()},
    )
    expected = float(spread(program.model(state), five))
    assert program.evaluate(state, five)["loss"] == pytest.approx(expected, 1e-5)


def test_a_small_term_that_pools_examples_is_announced():
    def loss(model, batch):
        errors, mask = errors_of(model, batch) ** 2, batch["mask"][:, 0]
        dice = jnp.sum(errors * mask) / (jnp.sum(errors) + jnp.sum(mask))
        return diamond.Mean(jnp.sum(errors), jnp.sum(mask)) + 1e-6 * dice

    with pytest.warns(UserWarning, match="compares or pools examples") as caught:
        diamond.compile(scheme_of(2), Heads, loss, batch=BATCH)
    assert caught[0].filename == __file__


@pytest.mark.slow
def test_a_boolean_mask_can_be_gathered():
    def loss(model, batch):
        errors, mask = diamond.gather_batch((errors_of(model, batch), batch["mask"]))
        return jnp.mean(errors**2, where=mask[:, 0])

    program = diamond.compile(scheme_of(2), Heads, loss, batch=BATCH)
    state = program.init(jax.random.key(0))
    expected = float(loss(program.model(state), BATCH))
    assert program.step(state, BATCH)[1]["loss"].mean() == pytest.approx(expected, 1e-5)
    program.certify()


def test_missing_targets_are_left_out():
    targets, outputs = (
        np.array([[1, np.nan], [3, 5], [np.nan, 7]]),
        np.full((3, 2), 4.0),
    )
    metrics = compute_metrics([diamond.MeanAbsoluteError()], None, outputs, targets, 0)
    assert metrics == {"mean_absolute_error": 2.0}


def by_fours(model, batch):
    return jnp.sqrt(jnp.sum(errors_of(model, batch).reshape(4) ** 2))


def test_a_rest_that_joins_the_batch_before_is_not_tried_alone():
    def worst_two(model, batch):
        return jax.lax.top_k(errors_of(model, batch) ** 2, 2)[0].mean()

    held_out = {name: array[:9] for name, array in HELD_OUT.items()}
    data = diamond.dataset(BATCH, batch=4, held_out=held_out).flat
    for loss in (worst_two, by_fours):
        program = diamond.compile(scheme_of(), Heads, loss, batch=BATCH)
        assert program.task.measures_batches
        if loss is worst_two:
            check_data(data, program.task, num_steps=1)
        else:
            with pytest.raises(InvalidSchemeError, match="the last 5 held-out"):
                check_data(data, program.task, num_steps=1)


def varying(step):
    return {name: array[: 4 - step // 2] for name, array in BATCH.items()}


@pytest.mark.fast_cases("last_batch", "varying")
@pytest.mark.parametrize(
    ("loss", "source", "metric", "error", "words"),
    [
        (by_fours, None, r2, InvalidSchemeError, "the last 3 held-out examples"),
        (squares, varying, r2, DataError, "batch of step 2.*short last batch"),
        (squares, None, lambda out, batch: out["typo"], KeyError, "metric `own`"),
        (squares, None, lambda out, batch: out["value"], ValueError, "one number"),
    ],
    ids=["last_batch", "varying", "typo", "array"],
)
def test_problems_come_before_the_first_step(
    tmp_path, loss, source, metric, error, words
):
    data = diamond.dataset(source or (lambda step: BATCH), held_out=HELD_OUT)
    with pytest.raises(error, match=words):
        diamond.run(
            scheme_of(),
            tmp_path,
            model=Heads,
            loss=loss,
            data=data,
            metrics={"own": metric},
        )
    assert not (tmp_path / "metrics.jsonl").exists()
