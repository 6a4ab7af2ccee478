"""Metrics by name, against scikit-learn's on all examples at once."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from sklearn import metrics as sklearn

import diamond
from diamond.dsl.vocabulary import (
    F1,
    R2,
    Accuracy,
    Auroc,
    Axis,
    BinaryCrossEntropy,
    CrossEntropy,
    Digits,
    Ensemble,
    MeanAbsoluteError,
    MeanSquaredError,
    Mlp,
    Parallel,
    Perplexity,
    Replicas,
    Scheme,
    TopKAccuracy,
    Train,
)
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.metrics import (
    compute_metrics,
    measure_accuracy,
    measure_log_loss,
    report_means,
)

OF_CLASSES = (Accuracy(), TopKAccuracy(2), F1(), Auroc())
draw = np.random.default_rng(0)
LOGITS = draw.normal(size=(50, 4))
CLASSES = draw.integers(0, 3, 50)  # no example is of the last class


def test_metrics_of_classes_are_those_of_scikit_learn() -> None:
    found = compute_metrics(OF_CLASSES, CrossEntropy(), LOGITS, CLASSES, 0.0)
    predicted = LOGITS.argmax(1)
    scores = np.exp(LOGITS) / np.exp(LOGITS).sum(1, keepdims=True)
    top = sklearn.top_k_accuracy_score(CLASSES, LOGITS, k=2, labels=range(4))
    each = [sklearn.roc_auc_score(c == CLASSES, scores[:, c]) for c in range(3)]
    assert found == pytest.approx(
        {
            "accuracy": sklearn.accuracy_score(CLASSES, predicted),
            "top_2_accuracy": top,
            "f1": sklearn.f1_score(CLASSES, predicted, average="macro"),
            "auroc": np.mean(each),
        }
    )


def test_what_is_ignored_is_not_evaluated() -> None:
    targets = np.where(np.arange(50) < 20, CLASSES, -100)
    loss = CrossEntropy(ignore=-100)
    found = compute_metrics(OF_CLASSES, loss, LOGITS, targets, 0.0)
    expected = compute_metrics(OF_CLASSES, loss, LOGITS[:20], CLASSES[:20], 0.0)
    assert found == expected


@pytest.mark.parametrize("loss", [BinaryCrossEntropy(), None])
def test_yes_and_no_have_a_curve_for_each_output(loss) -> None:
    truth = draw.integers(0, 2, (50, 4))
    found = compute_metrics((Accuracy(), F1(), Auroc()), loss, LOGITS, truth, 0.0)
    assert found == pytest.approx(
        {
            "accuracy": np.mean((LOGITS > 0) == truth),
            "f1": sklearn.f1_score(truth, LOGITS > 0, average="macro"),
            "auroc": sklearn.roc_auc_score(truth, LOGITS),
        }
    )


def test_metrics_of_numbers_and_of_the_loss() -> None:
    y = LOGITS[:, 0] + 0.5
    terms = (MeanAbsoluteError(), R2(), Perplexity())
    found = compute_metrics(terms, None, LOGITS[:, :1], y, 1e4)
    expected = {"mean_absolute_error": 0.5, "r2": 1 - 0.25 / np.var(y)}
    assert found == pytest.approx({**expected, "perplexity": np.inf})


@pytest.mark.parametrize("ignore", [0, 255])
def test_ignored_targets_count_in_no_metric(ignore) -> None:
    terms, targets = (*OF_CLASSES, Perplexity()), CLASSES.copy()
    targets[::3] = ignore
    kept = targets != ignore
    found = compute_metrics(terms, CrossEntropy(ignore=ignore), LOGITS, targets, 0.0)
    assert found == compute_metrics(
        terms, CrossEntropy(), LOGITS[kept], targets[kept], 0
    )


def test_at_most_k_classes_count_among_equal_scores() -> None:
    terms = (Accuracy(), TopKAccuracy(1), TopKAccuracy(2))
    found = compute_metrics(terms, CrossEntropy(), 0 * LOGITS, CLASSES, 0.0)
    assert found["top_1_accuracy"] == found["accuracy"] == np.mean(CLASSES == 0)
    assert found["top_2_accuracy"] == np.mean(CLASSES < 2)


@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize(
    ("terms", "loss", "targets"),
    [
        ((*OF_CLASSES, Perplexity()), CrossEntropy(), CLASSES),
        ((Accuracy(), F1(), Auroc()), BinaryCrossEntropy(), LOGITS > 0),
        ((MeanAbsoluteError(), R2()), MeanSquaredError(), LOGITS),
    ],
    ids=["classes", "labels", "numbers"],
)
def test_a_metric_of_outputs_that_are_not_finite_is_nan(terms, loss, targets, value):
    outputs = LOGITS.copy()
    outputs[7, 1] = value
    assert np.isnan([*compute_metrics(terms, loss, outputs, targets, 0).values()]).all()


def test_a_row_of_nan_is_not_taken_for_the_first_class() -> None:
    hits = measure_accuracy(CrossEntropy(), jnp.full((1, 3), jnp.nan), jnp.array([0]))
    assert np.isnan(hits["accuracy"]).all()


@pytest.mark.parametrize(
    "loss",
    [CrossEntropy(smoothing=0.1), CrossEntropy(weights=(1, 2, 5, 0.5), ignore=1)],
    ids=["smoothing", "weights"],
)
def test_perplexity_is_that_of_the_plain_log_loss(loss) -> None:
    kept = loss.ignore != CLASSES
    scores = jax.nn.softmax(LOGITS[kept])
    expected = np.exp(sklearn.log_loss(CLASSES[kept], scores, labels=range(4)))
    of_examples = compute_metrics([Perplexity()], loss, LOGITS, CLASSES, 9.0)
    terms = measure_log_loss(
        loss, LOGITS.reshape(5, 10, 4), {"y": CLASSES.reshape(5, 10)}
    )
    of_tokens = report_means(
        loss, {"loss": 9.0} | {k: float(v.mean()) for k, v in terms.items()}
    )
    assert of_examples == pytest.approx({"perplexity": expected}, rel=1e-5)
    assert of_tokens == pytest.approx({"loss": 9.0, "perplexity": expected}, rel=1e-5)


@pytest.mark.fast_cases("role0")
@pytest.mark.parametrize("role", [Replicas("a"), Parallel(Ensemble(), "a")])
def test_a_program_is_evaluated_by_them(role) -> None:
    is_replicas = isinstance(role, Replicas)
    scheme = Scheme(
        "m",
        Mlp(width=4, layers=1),
        Digits(batch=32),
        Train(metrics=OF_CLASSES),
        mesh=(Axis("a", 2),),
        replicas=(role,) if is_replicas else (),
        parallelism=() if is_replicas else (role,),
    )
    program = diamond.compile(scheme)
    state = program.init(jax.random.key(0))
    data = {n: x[:45] for n, x in diamond.open_data(scheme).held_out().items()}
    found = program.evaluate(state, data)
    assert found.keys() >= {"loss", "accuracy", "top_2_accuracy", "f1", "auroc"}
    oracle = ReferenceEngine(scheme, program.task)
    expected = oracle.evaluate(oracle.init(jax.random.key(0)), data)
    assert found == pytest.approx(expected, rel=1e-4)
    if is_replicas:
        outputs = np.asarray(program.model(state)(data["x"]))
        predicted = outputs.argmax(1)
        assert found["f1"] == sklearn.f1_score(data["y"], predicted, average="macro")


def test_a_model_and_a_loss_of_ones_own_are_evaluated_by_them() -> None:
    def loss(model, batch):
        return jnp.mean(jnp.abs(model(batch["x"]) - batch["y"]))

    x = draw.normal(size=(8, 3)).astype(np.float32)
    batch = {"x": x, "y": x[:, :1]}
    scheme = Scheme("own", train=Train(metrics=(MeanAbsoluteError(),)))
    program = diamond.compile(
        scheme, model=lambda rngs: nnx.Linear(3, 1, rngs=rngs), loss=loss, batch=batch
    )
    found = program.evaluate(program.init(jax.random.key(0)), batch)
    assert found["mean_absolute_error"] == pytest.approx(found["loss"], rel=1e-5)
    with pytest.raises(ValueError, match="`mean_absolute_error` cannot be combined"):
        diamond.compile(scheme, model=lambda r: nnx.Linear(3, 1, rngs=r), batch=batch)
    squares = Scheme("s", train=Train(metrics=(F1(),), loss=MeanSquaredError()))
    with pytest.raises(ValueError, match="`f1` cannot be combined with"):
        diamond.compile(squares, model=lambda r: nnx.Linear(3, 1, rngs=r), batch=batch)
