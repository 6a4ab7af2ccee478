"""Models with batch statistics, dropout and variables of their own."""

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.dsl.vocabulary import (
    Axis,
    Call,
    ConvNet,
    Digits,
    Distill,
    Ensemble,
    Features,
    Local,
    Mlp,
    Parallel,
    Pipeline,
    Replicas,
    ResNet,
    Scheme,
    Tensor,
    Text,
    Train,
    Transformer,
    Zero,
)
from diamond.runtime.core.checkpoints.store import CheckpointStore
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.training.distillation import make_distillation_task
from tests.helpers.training_layers import (
    EXAMPLES,
    HIDDEN,
    SGD,
    STEPS,
    WIDTH,
    Layered,
    Net,
    assert_close,
    batch_at,
    compare_with_reference,
    compile_model,
    squares,
    train,
)

WHOLE, SITES = Replicas("data"), Replicas("site", consistency=Local(2))


class Dropping(nnx.Module):
    """Dropout inside of a block that is computed again for the gradient."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.hidden = nnx.Linear(WIDTH, HIDDEN, rngs=rngs)
        self.drop = nnx.Dropout(0.3, rngs=rngs)
        self.head = nnx.Linear(HIDDEN, 2, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, WIDTH]` to `[examples, 2]`."""
        block = nnx.remat(lambda self, x: self.drop(jnp.tanh(self.hidden(x))))
        return self.head(block(self, x))


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


def weighed(model: Any, batch: Any) -> diamond.Mean:
    weights = 1.0 + (batch["y"] > 1)
    errors = weights * (model(batch["x"]) - batch["y"]) ** 2
    return diamond.Mean(jnp.sum(errors), jnp.sum(weights))


def test_batch_statistics_are_those_of_one_microbatch_over_all_copies() -> None:
    certificate = compare_with_reference(
        compile_model({"data": 4}, WHOLE, accumulate=2)
    )
    # Sums and squares of each channel, forward and backward, for two microbatches.
    sent = {row.exchange: row.elements for row in certificate.rows}
    assert sent["data.statistics"] == 2 * 2 * 2 * HIDDEN
    assert sent["data.variables"] == 1


@pytest.mark.slow
def test_copies_that_differ_meet_with_what_their_models_carry() -> None:
    program = compile_model({"site": 2, "data": 2}, SITES, WHOLE, loss=weighed)
    certificate = compare_with_reference(program)
    sent = {row.exchange: row.elements for row in certificate.rows}
    assert sent["site.parameters"] == program.plan.num_parameters + 2 * HIDDEN + 1
    assert "other variables" in program.explain()


@pytest.mark.slow
def test_each_copy_may_have_statistics_of_its_own() -> None:
    copy = Parallel(Zero(3), "copy")
    program = compile_model({"data": 2, "copy": 2}, WHOLE, copy, statistics="own")
    sent = {
        (row.exchange, row.kind): row.elements
        for row in compare_with_reference(program).rows
    }
    assert sent["copy.statistics", "all-reduce"] == 2 * 2 * HIDDEN
    assert sent["data.variables", "all-reduce"] == 2 * HIDDEN + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "statistics", ["batch", pytest.param("own", marks=pytest.mark.slow)]
)
def test_a_loss_compares_the_examples_of_all_microbatches(statistics: str) -> None:
    def contrast(model: Any, batch: Any) -> jax.Array:
        outputs = model(batch["x"])
        others = diamond.gather_batch({"x": outputs, "y": batch["y"]})
        keys = diamond.gather_batch(jax.lax.stop_gradient(jnp.tanh(outputs)))
        errors = jnp.tanh(outputs @ others["x"].T) - jnp.tanh(
            batch["y"] @ others["y"].T
        )
        return jnp.mean(errors**2) + jnp.mean(jnp.tanh(outputs) @ keys.T)

    program = compile_model(
        {"data": 2, "copy": 2},
        WHOLE,
        Parallel(Zero(3), "copy"),
        loss=contrast,
        accumulate=2,
        statistics=statistics,
    )
    compare_with_reference(program)


@pytest.mark.slow
def test_any_number_of_devices_trains_the_same_weights() -> None:
    one, eight = (
        compile_model(
            sizes, *(Replicas(name) for name in sizes), model=functools.partial(Still)
        )
        for sizes in ({"data": 1}, {"host": 2, "data": 4})
    )
    assert_close(eight.params(train(eight)), one.params(train(one)))
    assert "host x data" in str(eight.certify())


class Still(Net):
    """`Net` without the variable whose mean over copies is not that of their batch."""

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, WIDTH]` to `[examples, 2]`."""
        return self.head(self.drop(nnx.relu(self.norm(self.hidden(x)))))


class Plain(Still):
    """`Still` without dropout, which another library draws in its own way."""

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, WIDTH]` to `[examples, 2]`."""
        return self.head(nnx.relu(self.norm(self.hidden(x))))


@pytest.mark.slow
def test_running_averages_are_those_of_pytorch() -> None:
    torch = pytest.importorskip("torch", reason="needs torch")
    sgd = Call("sgd", (("learning_rate", 0.1),))
    program = compile_model({"data": 4}, WHOLE, model=Plain, optimizer=sgd)
    start = jax.tree.map(np.array, program.params(program.init(jax.random.key(0))))
    layers = (
        torch.nn.Linear(WIDTH, HIDDEN, bias=False),
        torch.nn.BatchNorm1d(HIDDEN, momentum=0.1),
        torch.nn.ReLU(),
        torch.nn.Linear(HIDDEN, 2),
    )
    model = torch.nn.Sequential(*layers).double()
    with torch.no_grad():
        for layer, name in ((layers[0], "hidden"), (layers[3], "head")):
            layer.weight.copy_(torch.from_numpy(start[name]["kernel"].T.copy()))
        layers[3].bias.copy_(torch.from_numpy(start["head"]["bias"]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(STEPS):
        x, y = (torch.from_numpy(batch_at(step)[name]) for name in "xy")
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    found, norm = program.params(train(program)), layers[1]
    np.testing.assert_allclose(found["norm"]["mean"], norm.running_mean, atol=1e-6)
    # PyTorch gives variances the factor n / (n - 1), but not the 1 that it begins with.
    left = 0.9**STEPS
    variance = left + (norm.running_var.numpy() - left) * (EXAMPLES - 1) / EXAMPLES
    np.testing.assert_allclose(found["norm"]["var"], variance, atol=1e-6)
    weight = layers[0].weight.detach().numpy().T
    np.testing.assert_allclose(found["hidden"]["kernel"], weight, atol=1e-6)


@pytest.mark.slow
def test_microbatches_drop_what_a_whole_batch_drops() -> None:
    whole = compile_model({"data": 1}, WHOLE, model=Dropping)
    parts = compile_model({"data": 2}, WHOLE, model=Dropping, accumulate=4)
    assert_close(parts.params(train(parts)), whole.params(train(whole)))


@pytest.mark.slow
def test_a_run_that_goes_on_has_its_statistics_and_drops_the_same(
    tmp_path: Path,
) -> None:
    with jax.enable_x64(False):  # Orbax restores in threads, which know no other
        program = compile_model({"data": 1}, WHOLE, model=Still, precision="fp32")
        store = CheckpointStore(tmp_path)
        store.save(2, train(program, 2), {})
        state = store.restore_latest(program.abstract_state)
        for step in (2, 3):
            state, _ = program.step(state, batch_at(step))
        jax.tree.map(np.testing.assert_array_equal, state, train(program))


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule", [Local(3, delay=1), Local(2, delay=2, progress="keep")]
)
def test_means_that_cross_beside_the_next_steps_change_nothing(rule: Local) -> None:
    late = Replicas("site", consistency=rule)
    scheme = compile_model({"site": 2, "data": 2}, late, WHOLE).scheme
    one, other = (
        diamond.compile(
            scheme, model=Net, loss=squares, batch=batch_at(0), overlap=overlap
        )
        for overlap in (False, True)
    )
    assert_close(other.params(train(other)), one.params(train(one)))
    other.certify()


@pytest.mark.slow
def test_a_model_is_given_back_ready_to_be_used() -> None:
    program = compile_model({"data": 1}, WHOLE, model=Still)
    state, batch = train(program), batch_at(9)
    loss = program.evaluate(state, batch)["loss"]
    assert loss == pytest.approx(float(squares(program.model(state), batch)))
    own = Still(nnx.Rngs(7))
    nnx.update(own, program.params(state))
    own.eval()
    assert loss == pytest.approx(float(squares(own, batch)), rel=1e-5)


def test_a_student_has_no_such_layers() -> None:
    task = make_task(Scheme("own", train=Train(precision="fp64")), model=Net)
    with pytest.raises(ValueError, match="`distill` does not support a student"):
        make_distillation_task(task, Distill())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "data", "clause", "remat"),
    [
        (
            ResNet(channels=4, stages=2, blocks=1, dropout=0.2),
            Digits(batch=16),
            WHOLE,
            "none",
        ),
        (
            Transformer(layers=1, width=8, heads=2, context=8, dropout=0.2),
            Text(batch=4),
            Parallel(Tensor(), "data"),
            "block",
        ),
        pytest.param(
            Transformer(layers=2, width=8, heads=2, context=8, dropout=0.2),
            Text(batch=4),
            Parallel(Pipeline(microbatches=2), "data"),
            "none",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            Mlp(width=8, norm="batchnorm", dropout=0.2),
            Digits(batch=16),
            Parallel(Features(), "data"),
            "none",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            ConvNet(channels=2, width=8, norm="batchnorm", dropout=0.2),
            Digits(batch=16),
            Parallel(Zero(3), "data"),
            "none",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_models_of_the_language_have_such_layers(
    model: Any, data: Any, clause: Any, remat: str
) -> None:
    is_copy = isinstance(clause, Replicas)
    scheme = Scheme(
        "built_in",
        model,
        data,
        Train(steps=STEPS, precision="fp64", optimizer=SGD, remat=remat),
        mesh=(Axis("data", 2),),
        replicas=(clause,) if is_copy else (),
        parallelism=() if is_copy else (clause,),
    )
    compare_with_reference(diamond.compile(scheme), diamond.open_data(scheme).batch_at)


@pytest.mark.parametrize(
    "term",
    [
        Pipeline("gpipe", microbatches=4),
        pytest.param(
            Pipeline("interleaved", microbatches=2, chunks=2), marks=pytest.mark.slow
        ),
        pytest.param(
            Pipeline("interleaved", 2, chunks=2, blocks=(3, 1)), marks=pytest.mark.slow
        ),
    ],
)
def test_stages_of_a_pipeline_are_the_whole_model(term: Pipeline) -> None:
    stages = Parallel(term, "stage")
    compare_with_reference(
        compile_model({"data": 2, "stage": 2}, WHOLE, stages, model=Layered)
    )


class Renamed(nnx.Module):
    """Has statistics before its blocks too, and blocks of unlike momenta and rates."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        parts = Layered(rngs)
        self.stem, self.norm = parts.embed, nnx.BatchNorm(HIDDEN, rngs=rngs)
        self.layers, self.top = parts.blocks, parts.head
        self.layers[2].layers[1].momentum = 0.5
        self.layers[1].layers[3].rate = 0.5

    def __call__(self, x: jax.Array) -> jax.Array:
        x = self.norm(self.stem(x))
        for layer in self.layers:
            x = layer(x)
        return self.top(x)


@pytest.mark.slow
@pytest.mark.parametrize("remat", ["none", "block"])
def test_stages_update_the_statistics_of_any_list(remat: str) -> None:
    """The reference engine calls the same stages, so the uncut model judges them."""
    stages = Parallel(Pipeline(microbatches=2), "stage")
    cut = compile_model(
        {"data": 2, "stage": 2}, WHOLE, stages, model=Renamed, remat=remat
    )
    whole = compile_model({"data": 2}, WHOLE, model=Renamed, accumulate=2)
    ours, theirs = (
        nnx.to_pure_dict(nnx.state(x.model(train(x)), (nnx.Param, nnx.BatchStat)))
        for x in (cut, whole)
    )
    assert_close(ours, theirs)


class Averaging(Renamed):
    def __init__(self, rngs: nnx.Rngs) -> None:
        super().__init__(rngs)
        self.size = nnx.BatchStat(jnp.ones(()))

    def __call__(self, x: jax.Array) -> jax.Array:
        self.size[...] = (self.size[...] + jnp.mean(x**2)) / 2
        return super().__call__(x / self.size[...])


class Sharing(Renamed):
    def __init__(self, rngs: nnx.Rngs) -> None:
        super().__init__(rngs)
        self.average = nnx.BatchStat(jnp.zeros(HIDDEN))

    def __call__(self, x: jax.Array) -> jax.Array:
        x = self.stem(x)
        for layer in self.layers:
            x = layer(x)
            self.average[...] = (self.average[...] + x.mean(0)) / 2
        return self.top(x)


@pytest.mark.fast_cases("Averaging")
@pytest.mark.parametrize(
    ("model", "why"),
    [(Averaging, "`size`, which is no running"), (Sharing, "cuts the model")],
)
def test_variables_that_stages_cannot_have_are_refused(model: Any, why: str) -> None:
    with pytest.raises(diamond.SchemeError, match=why):
        compile_model({"stage": 2}, Parallel(Pipeline(), "stage"), model=model)


@pytest.mark.slow
def test_members_of_an_ensemble_have_their_own() -> None:
    scheme = Scheme(
        "seats",
        Mlp(width=4, layers=1, norm="batchnorm", dropout=0.2),
        Digits(batch=16),
        Train(steps=STEPS, precision="fp64", optimizer=SGD),
        mesh=(Axis("seat", 2), Axis("data", 2)),
        replicas=(WHOLE,),
        parallelism=(Parallel(Ensemble(), "seat"),),
    )
    program, batch_at = diamond.compile(scheme), diamond.open_data(scheme).batch_at
    compare_with_reference(program, batch_at)
    one, other = program.init(jax.random.key(0)).variables["drop"]["rngs"]["key"]
    assert (one != other).any()
