"""Rounds that draw a few of many clients, against NumPy loops of the papers' methods.

The loops take only the batches from Diamond. They fit a linear model without a bias.
"""

import math
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from optax import tree

import diamond
from diamond.compiler.plan.cohort import COHORT
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.evaluation import is_lower_better
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.core.data.sites.clients import follow_rounds
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.failures import DataError, InvalidSchemeError, SetupError
from diamond.runtime.tools.comparison.curves import NO_TARGET
from diamond.runtime.tools.comparison.journal import Journal
from diamond.runtime.tools.comparison.trials import Trainer
from tests.helpers import stages
from tests.helpers.islands import fp64  # noqa: F401
from tests.helpers.own_rules import (
    PIPELINE,
    TRANSFORMER,
    ZERO,
    assert_close,
    own_rules,  # noqa: F401
)

RATE, BATCH = 0.05, 3
START = np.linspace(-1, 1, 4)


class Linear(nnx.Module):
    def __init__(self, rngs):
        # A codec leaves vectors alone, so these are matrices.
        self.body, self.head = map(nnx.Param, jnp.asarray(START).reshape(2, 1, 2))


def squared_error(model, batch):
    weights = jnp.concatenate([model.body[0], model.head[0]])
    return jnp.mean((batch["x"] @ weights - batch["y"]) ** 2) / 2


def make_examples(num_clients):
    """Each client has 1 to 11 examples, and weights of its own."""
    rng = np.random.default_rng(0)
    owners = np.repeat(np.arange(num_clients), rng.integers(1, 12, num_clients))
    x = rng.normal(size=(len(owners), 4))
    y = (x * rng.normal(size=(num_clients, 4))[owners]).sum(axis=1)
    return {"x": x, "y": y, "owner": owners, "row": np.arange(len(owners))}


def make_run(clauses, *, num_clients, size, steps, optimizer=f"sgd(lr = {RATE})"):
    scheme = diamond.loads(f"""
        train {{ optimizer = {optimizer}; steps = {steps}; precision = fp64 }}
        mesh {{ w = {size} }}
        replicas over w {{ clients = {num_clients}; {clauses} }}
    """)
    data = diamond.dataset(
        make_examples(num_clients),
        batch=size * BATCH,
        held_out=make_examples(2),
        partition=diamond.ByColumn("owner"),
        sites=size,
        clients=num_clients,
    )
    return scheme, {"data": data, "model": Linear, "loss": squared_error}


def open_run(scheme, parts, root, **options):
    user_parts = UserParts(parts["model"], parts["loss"])
    return open_session(
        scheme, root, user_parts=user_parts, user_data=parts["data"], **options
    )


def own_scaffold(every=3, rate=RATE):
    """Option II of the paper, as it is written there."""

    def init(params):
        return {
            "x": params,
            "c": tree.zeros_like(params),
            "own": tree.zeros_like(params),
        }

    def exchange(params, state, key, peers):
        moved = tree.scale(1 / (every * rate), tree.sub(state["x"], params))
        change = tree.sub(moved, state["c"])
        x, mean_change = peers.mean((params, change))
        c = tree.add_scale(state["c"], peers.share, mean_change)
        return x, {"x": x, "c": c, "own": tree.add(state["own"], change)}

    def correct(gradients, params, state):
        return tree.add(gradients, tree.sub(state["c"], state["own"]))

    return init, exchange, correct


def own_nova(every=1):
    """FedNova, which divides each client's change by its number of steps."""

    def init(params):
        return {"x": params, "steps": 0.0}

    def exchange(params, state, key, peers):
        change = tree.scale(1 / state["steps"], tree.sub(params, state["x"]))
        change, steps = peers.mean((change, state["steps"]))
        x = tree.add_scale(state["x"], steps, change)
        return x, init(x)

    def correct(gradients, params, state):
        return gradients, state | {"steps": state["steps"] + 1}

    return init, exchange, correct


def own_heads(every=3):
    """FedPer, whose clients with odd numbers also halve their heads."""

    def exchange(params, state, key, peers):
        head = params["head"] / (1 + peers.client % 2)
        return {"body": peers.mean(params["body"]), "head": head}, state

    return lambda params: (), exchange


def own_drifter(every=3):
    def exchange(params, state, key, peers):
        return tree.add(params, peers.mean(params)), state

    return lambda params: (), exchange


@pytest.fixture(autouse=True)
def client_rules(own_rules):  # noqa: F811
    for function in own_scaffold, own_nova, own_heads, own_drifter:
        diamond.rule(function)


def train_by_hand(method, rounds, sizes, *, is_weighted, epochs):
    """Returns the model and all heads. `rounds` has each one's batches, by client."""
    x, c = START, 0
    own = np.zeros((len(sizes), 4))
    heads = np.tile(START[2:], (len(sizes), 1))
    weights = sizes if is_weighted else np.ones(len(sizes))
    for batches in rounds:
        ids, results, counts, changes = list(batches), [], [], []
        for i, steps in batches.items():
            y = np.r_[x[:2], heads[i]] if method == "heads" else x
            steps = steps[: math.ceil(epochs * sizes[i] / BATCH)] if epochs else steps
            for inputs, targets in steps:
                gradient = inputs.T @ (inputs @ y - targets) / BATCH
                if method == "momentum":
                    gradient = own[i] = 0.5 * own[i] + gradient
                y = y - RATE * (gradient + (c - own[i]) * (method == "scaffold"))
            if method == "scaffold":
                changes.append((x - y) / (len(steps) * RATE) - c)
                own[i] += changes[-1]
            if method == "topk":  # Each tensor sends the larger of its two values.
                wanted = (x - y + own[i]).reshape(2, 2)
                is_sent = abs(wanted) == abs(wanted).max(axis=1, keepdims=True)
                y, own[i] = x - (wanted * is_sent).ravel(), (wanted * ~is_sent).ravel()
            heads[i] = y[2:] / (1 + i % 2)
            results.append(y)
            counts.append(len(steps))
        p = weights[ids] / weights[ids].sum()
        if method == "scaffold":
            c = c + weights[ids] @ changes / weights.sum()
        if method == "nova":
            x = x + (p @ counts) * (p / counts) @ (results - x)
        else:
            x = p @ results
    return np.r_[x[:2], heads[ids].mean(axis=0)] if method == "heads" else x, heads


def read_rounds(data, steps, every):
    rounds = [{} for _ in range(steps // every)]
    for step in range(steps):
        batch = data.batch_at(step)
        for rows in np.split(np.arange(len(batch["x"])), len(batch["x"]) // BATCH):
            [client] = set(batch["owner"][rows])
            pair = batch["x"][rows], batch["y"][rows]
            rounds[step // every].setdefault(client, []).append(pair)
    return rounds


WEIGHTED = "centralization = allreduce(weights = examples)"
SCAFFOLD = "local(every = 3, correction = scaffold)"
METHODS = {
    "fedavg": "local(every = 3)",
    "fedavg_weighted": f"local(every = 3); {WEIGHTED}",
    "fedavg_epochs": f"local(every = 1.5 epochs); {WEIGHTED}",
    "fedavg_capped": "local(every = 3); epochs = 1.5",
    "scaffold": SCAFFOLD,
    "scaffold_weighted": f"{SCAFFOLD}; {WEIGHTED}",
    "scaffold_rule": f"own_scaffold; {WEIGHTED}",
    "momentum_epochs": "local(every = 1.5 epochs)",
    "nova_epochs": f"own_nova(every = 1.5 epochs); {WEIGHTED}",
    "heads": "own_heads",
    "topk": "local(every = 3); compression = topk(density = 0.5)",
}


@pytest.mark.usefixtures("fp64")
@pytest.mark.filterwarnings("ignore:D068")
@pytest.mark.fast_cases("7-3-scaffold_weighted", "7-3-nova_epochs", "7-3-heads")
@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize(("num_clients", "size"), [(7, 3), (1000, 10)])
def test_a_method_equals_its_loop(name, num_clients, size, tmp_path):
    method, clauses = name.split("_")[0], METHODS[name]
    momentum = ", momentum = 0.5" * (method == "momentum")
    scheme, parts = make_run(
        f"consistency = {clauses}",
        num_clients=num_clients,
        size=size,
        # Among 1,000 clients, some 40 then come back.
        steps="30 rounds" if size == 10 else "6 rounds",
        optimizer=f"sgd(lr = {RATE}{momentum})",
    )
    sessions = [
        open_run(scheme, parts, tmp_path, num_devices=count) for count in (None, 1)
    ]
    session = sessions[0]
    steps, every = session.scheme.train.steps, session.data.every
    expected, heads = train_by_hand(
        method,
        read_rounds(session.data, steps, every),
        np.bincount(make_examples(num_clients)["owner"]),
        is_weighted=WEIGHTED in clauses,
        epochs=1.5 * ("epochs" in clauses),
    )
    reference = ReferenceEngine(session.scheme, session.task)
    for engine in (*(each.program for each in sessions), reference):
        state = engine.init(jax.random.key(0))
        for step in range(steps):
            state, _ = engine.step(state, session.data.batch_at(step))
        params = engine.params(state)
        assert_close(np.r_[params["body"][0], params["head"][0]], expected)
        if method == "heads" and engine is not reference:
            # Some of these clients are on the devices, and others in the store.
            own = [engine.params(state, member=i)["head"][0] for i in range(7)]
            assert_close(own, list(heads[:7]))


@pytest.mark.fast_cases("mesh-3", "reference-3")
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("engine", ["mesh", "reference"])
def test_each_client_is_judged_by_its_own_model(engine, size, tmp_path):
    scheme, parts = make_run(
        "consistency = own_heads", num_clients=13, size=size, steps="3 rounds"
    )
    # The last client has no held-out rows, and three rounds never draw some others.
    held_out = make_examples(12)
    options = {"partition": diamond.ByColumn("owner"), "sites": size, "clients": 13}
    parts["data"] = diamond.dataset(
        make_examples(13), batch=size * BATCH, held_out=held_out, **options
    )
    best = diamond.Best(metric="own_worst_tenth_loss")
    scheme = replace(scheme, train=replace(scheme.train, keep=best, evaluate=3))
    result = diamond.run(scheme, tmp_path, engine=engine, progress=False, **parts)

    rounds = read_rounds(follow_rounds(parts["data"].flat, scheme), 9, 3)
    model, heads = train_by_hand(
        "heads", rounds, np.ones(13), is_weighted=False, epochs=0
    )
    x, y, owners = (held_out[name] for name in ("x", "y", "owner"))
    errors = x[:, :2] @ model[:2] + (x[:, 2:] * heads[owners]).sum(axis=1) - y
    by_client = np.bincount(owners, errors**2 / 2) / np.bincount(owners)
    expected = {
        "own_loss": np.mean(errors**2 / 2),
        "own_spread_loss": by_client.std(),
        "own_worst_tenth_loss": np.sort(by_client)[-2:].mean(),
    }
    assert {name: result.metrics[name] for name in expected} == pytest.approx(expected)
    assert result.best_metrics[best.metric] <= result.metrics[best.metric]
    assert not result.sites
    names = "own_spread_accuracy", "own_worst_tenth_mse", "own_worst_tenth_neg_mse"
    directions = [is_lower_better(diamond.Best(metric=name)) for name in names]
    assert directions == [True, True, False]


CNN = (
    "model resnet { channels = 4; stages = 1; blocks = 1 }\ndata digits { batch = 12 }"
)
MLP = "model mlp { width = 6; layers = 1 }\ndata digits { batch = 12 }"
EPOCHS = "local(every = 3); epochs = 0.03"
CASES = {
    "adam": {"rule": EPOCHS},
    "averaged": {"rule": "local(every = 3, state = average); epochs = 0.03"},
    "reset": {"rule": "local(every = 3, state = reset, outer = adam(lr = 0.1))"},
    "proximal": {"rule": "local(every = 3, correction = proximal(mu = 0.5))"},
    "int8": {"rule": f"{EPOCHS}; compression = int8(block = 8); {WEIGHTED}"},
    "qsgd": {"rule": f"{SCAFFOLD}; compression = qsgd(bucket = 8)"},
    "powersgd": {"rule": f"{EPOCHS}; compression = powersgd(rank = 1)"},
    "randomk": {"rule": f"{EPOCHS}; compression = randomk(density = 0.3)"},
    "tiles": {"rule": f"{EPOCHS}; compression = tile_topk(density = 0.3); {WEIGHTED}"},
    "median": {"rule": f"{EPOCHS}; centralization = allreduce(reduce = median)"},
    "server": {
        "rule": f"{EPOCHS}; centralization = parameter_server; compression = int8"
    },
    "send": {"rule": "variates; compression = int8(block = 8)"},
    "statistics": {"rule": f"{EPOCHS}; {WEIGHTED}", "model": CNN},
    "fedbn": {"rule": "own_scaffold(batch_statistics = keep)", "model": CNN},
    "zero": {"rule": f"{SCAFFOLD}; compression = topk(density = 0.3)", "inner": ZERO},
    "inner": {"rule": "own_scaffold; epochs = 0.03", "inner": "replicas over chip { }"},
    "pipeline": {"rule": SCAFFOLD, "inner": PIPELINE, "model": TRANSFORMER},
    "one": {"rule": SCAFFOLD, "size": 1},
    "all": {"rule": f"{SCAFFOLD}; {WEIGHTED}", "clients": 3},
}


def load(rule, *, inner="", model=MLP, size=3, clients=5, train="steps = 12"):
    rule_of_data = "even" if model == TRANSFORMER else "dirichlet(alpha = 1.0)"
    model = model.replace("batch = 12", f"batch = 12; partition = {rule_of_data}")
    return load_text(f"""
        {model}
        train {{ optimizer = adam(lr = 0.01, eps = 0.001); precision = fp64; {train} }}
        mesh {{ site = {size}; {"chip = 2" if inner else ""} }}
        replicas over site {{ clients = {clients}; consistency = {rule} }}
        {inner}
    """)[0]


@pytest.mark.usefixtures("fp64")
@pytest.mark.fast_cases("int8")
@pytest.mark.parametrize("name", CASES)
def test_a_scheme_is_certified_and_equals_the_reference(name, tmp_path):
    (tmp_path / "words.txt").write_text(stages.TEXT)
    session = open_session(load(**CASES[name]), tmp_path)
    session.program.certify()
    results = []
    for engine in session.program, ReferenceEngine(session.scheme, session.task):
        state = engine.init(jax.random.key(0))
        for step in range(12):
            state, _ = engine.step(state, session.data.batch_at(step))
        results.append(engine.evaluate(state, session.data.held_out())["loss"])
        results.append(engine.member_params(state, 0))
    assert_close(results[:2], results[2:])


@pytest.mark.slow
@pytest.mark.parametrize(
    "inner", ["", ZERO, "replicas over chip { }"], ids=["alone", "zero", "inner"]
)
def test_both_engines_report_own_statistics_amid_a_round(inner, tmp_path):
    train = "steps = 8; average = ema"
    scheme = load(**CASES["fedbn"], inner=inner, train=train)
    mesh, reference = (
        diamond.run(scheme, tmp_path / engine, engine=engine, progress=False).metrics
        for engine in ("mesh", "reference")
    )
    assert mesh["own_loss"] != pytest.approx(mesh["loss"])
    assert mesh == pytest.approx(reference)


@pytest.mark.filterwarnings("ignore:D063")
@pytest.mark.fast_cases("mesh")
@pytest.mark.parametrize("engine", ["mesh", "reference"])
def test_a_run_resumes_amid_a_round(engine, tmp_path):
    def run(folder, steps, devices):
        scheme, parts = make_run(
            f"consistency = {SCAFFOLD}; {WEIGHTED}", num_clients=7, size=3, steps=steps
        )
        options = {"devices": devices} if engine == "mesh" else {}
        result = diamond.run(
            scheme, tmp_path / folder, engine=engine, progress=False, **parts, **options
        )
        return result.metrics["loss"]

    run("parts", 11, devices=3)
    assert_close(run("parts", 18, devices=1), run("whole", 18, devices=1), 1e-15)
    scheme, parts = make_run(
        "consistency = own_heads(every = 7)", num_clients=8, size=3, steps=21
    )
    changes = r"clients: saved 7, now 8\n.* steps of a round: saved 3, now 7"
    with pytest.raises(SetupError, match=changes):
        diamond.run(scheme, tmp_path / "parts", engine=engine, change=True, **parts)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.filterwarnings("ignore:D063")
@pytest.mark.parametrize("name", ["fedavg_weighted", "scaffold_weighted"])
def test_ten_of_a_thousand_clients_resume_amid_a_round(name, tmp_path):
    def run(folder, steps):
        clauses = f"consistency = {METHODS[name]}"
        scheme, parts = make_run(clauses, num_clients=1000, size=10, steps=steps)
        out = tmp_path / folder
        result = diamond.run(scheme, out, devices=1, progress=False, **parts)
        return diamond.restore(result.program, out)

    run("parts", 46)
    assert_close(run("parts", 90), run("whole", 90), tolerance=0)


def test_the_draws_are_uniform_and_each_pass_is_whole():
    scheme, parts = make_run(
        "consistency = local(every = 2 epochs)", num_clients=9, size=3, steps=1
    )
    data = follow_rounds(parts["data"].flat, scheme)
    owners = make_examples(9)["owner"]
    assert data.every == math.ceil(2 * np.bincount(owners).max() / BATCH)
    draws = [data.batch_at(i * data.every)[COHORT][0] for i in range(600)]
    assert all(len(set(clients)) == 3 for clients in draws)
    # Each count has a mean of 200 and a standard deviation of 11.5.
    assert abs(np.bincount(np.ravel(draws)) - 200).max() < 45
    rows = np.array([data.batch_at(step)["row"] for step in range(data.every)])
    for client, taken in zip(draws[0], np.split(rows, 3, axis=1), strict=True):
        own = np.flatnonzero(owners == client)
        passes = taken.ravel()[: 2 * len(own)].reshape(2, -1)
        assert (np.sort(passes) == own).all()
    reseeded = follow_rounds(data, replace(scheme, train=replace(scheme.train, seed=1)))
    assert any(
        (reseeded.batch_at(i * data.every)[COHORT][0] != draws[i]).any() for i in (0, 1)
    )


@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(
    ("rule", "stored"),
    [
        ("local(every = 3)", []),
        ("own_nova; epochs = 1", []),
        ("own_scaffold", ["own_scaffold.own.0", "own_scaffold.own.1"]),
        ("own_heads", ["params.head"]),
    ],
)
def test_only_what_differs_between_clients_is_stored(rule, stored, tmp_path):
    scheme, parts = make_run(f"consistency = {rule}", num_clients=7, size=3, steps=3)
    program = open_run(scheme, parts, tmp_path).program
    store = program.abstract_state.rules.get("clients")
    arrays = store.arrays if store else {}
    assert [path.removeprefix("rules.w.0.own.") for path in arrays] == stored
    assert all(x.shape == (7, 1, 2) for x in arrays.values())


def test_mistakes_are_reported_before_training(tmp_path):
    def run(clauses="consistency = local(every = 3)", **changes):
        scheme, parts = make_run(clauses, num_clients=7, size=3, steps=3)
        diamond.run(scheme, tmp_path / "run", progress=False, **parts | changes)

    with pytest.raises(InvalidSchemeError, match=r"`own_drifter`.* a common model"):
        run("consistency = own_drifter")
    examples = make_examples(7)
    with pytest.raises(InvalidSchemeError, match="divided among its 7 clients"):
        run(data=diamond.dataset(examples, batch=9))
    with pytest.raises(InvalidSchemeError, match="`sites=3` and `clients=7`"):
        run(data=diamond.dataset(examples, batch=9, partition=diamond.Even(), sites=3))
    classes = {"x": examples["x"], "y": examples["owner"] % 2}
    uneven = diamond.Dirichlet(alpha=0.01)
    with pytest.raises(DataError, match="only 2 of the 7 clients have an example"):
        diamond.dataset(classes, batch=3, partition=uneven, sites=3, clients=7)


@pytest.mark.usefixtures("fp64")
def test_a_loop_of_ones_own_must_pass_the_batch_of_its_step():
    scheme = load(EPOCHS)
    program, data = diamond.compile(scheme), diamond.open_data(scheme)
    state = program.init(jax.random.key(0))
    with pytest.raises(ValueError, match="another place in a round"):
        program.step(state, data.batch_at(1))
    with pytest.raises(ValueError, match="does not say which clients"):
        program.step(state, {name: data.batch_at(0)[name] for name in "xy"})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D221", "ignore:messages over")
def test_a_common_model_is_judged_by_client_on_request():
    scheme = load("local(every = 2)", train="steps = 2")
    comparison = diamond.compare(scheme, metric="own_loss", seeds=1, progress=False)
    [row] = comparison.evaluations
    assert row["own_loss"] == pytest.approx(row["loss"])
    assert row["own_worst_tenth_accuracy"] < row["own_accuracy"]


@pytest.mark.filterwarnings("ignore:D221", "ignore:messages over")
def test_methods_are_compared_on_the_same_clients_at_the_ends_of_rounds():
    scheme = load("own_scaffold(every = 2)", train="steps = 2")
    variants = {"replicas.site": ["fedavg"]}
    table = diamond.compare(
        scheme, variants=variants, steps=diamond.Rounds(3), seeds=1, progress=False
    ).evaluations
    assert [x["round"] for x in table] == [1, 2, 3] * 2
    assert [x["step"] for x in table] == [2, 4, 6, 50, 100, 150]
    assert not any(name.startswith("own_") for name in table[0])
    changed, _ = load_text(emit_scheme(scheme), overrides=["replicas.site=fedavg"])
    assert changed.replicas[0].clients == 5


def test_the_clients_of_a_round_share_the_batch_of_a_plugins_files():
    @diamond.data
    def own_files(file: str = ""):
        owner = np.full(12, int(file))
        return diamond.dataset({"x": np.ones((12, 1)), "y": owner}, batch=12)

    scheme = diamond.loads("""
        data own_files { file = "{site}"; partition = files }
        train { steps = 3 }
        mesh { w = 2 }
        replicas over w { clients = 4; consistency = local(every = 3) }
    """)
    batch = diamond.open_data(scheme).batch_at(0)
    assert batch["y"].tolist() == np.repeat(batch[COHORT][0], 6).tolist()


def test_a_clients_file_may_have_fewer_examples_than_classes(tmp_path):
    for client, labels in enumerate([[9], [0, 7], [*range(10)]]):
        inputs = np.ones((len(labels), 2), np.float32)
        np.savez(tmp_path / f"{client}.npz", x=inputs, y=labels)
    scheme = diamond.loads("""
        data arrays { file = "{site}.npz"; batch = 8; partition = files }
        train { steps = 3 }
        mesh { w = 2 }
        replicas over w { clients = 3; consistency = local(every = 3) }
    """)
    data = diamond.open_data(scheme, tmp_path)
    assert data.num_classes == 10
    assert [client.num_train for client in data.counts] == [1, 1, 9]
    assert len(data.held_out()["y"]) == 2


def test_a_mixture_takes_its_share_of_a_run_in_rounds(tmp_path):
    for name in "ab":
        (tmp_path / name).write_text(name * 400)
    scheme = diamond.loads("""
        model transformer { layers = 1; width = 8; heads = 2; context = 4 }
        data text {
          batch = 8
          sources = [
            source(name = a, files = "a", weight = 1 for 50 %, then 0),
            source(name = b, files = "b", weight = 0 for 50 %, then 1),
          ]
        }
        train { steps = 4 rounds }
        mesh { w = 2 }
        replicas over w { consistency = local(every = 3) }
    """)
    data = diamond.open_data(scheme, tmp_path)
    letters = (chr(data.batch_at(step)["x"][0, 0]) for step in range(12))
    assert "".join(letters) == "aaaaaabbbbbb"


@pytest.mark.usefixtures("fp64")
def test_a_comparison_trains_each_seed_as_a_run_does(tmp_path):
    """Its calls take several steps, and must end where other clients come."""
    scheme, parts = make_run(
        f"consistency = {SCAFFOLD}", num_clients=7, size=3, steps=30
    )
    trainer = Trainer(
        NO_TARGET,
        Journal([], no_log),
        user_parts=UserParts(parts["model"], parts["loss"]),
        user_data=parts["data"],
    )
    trial = trainer.run(trainer.inspect("scaffold", scheme, tmp_path), seed=2)
    scheme = replace(scheme, train=replace(scheme.train, seed=2))
    result = diamond.run(scheme, tmp_path / "run", progress=False, devices=1, **parts)
    assert_close(trial.points[-1], (30, result.metrics["loss"]))


def test_an_outer_schedule_in_rounds_is_told_to_drop_the_unit():
    schedule = "warmup_linear(peak = 1, warmup = 2 rounds)"
    with pytest.raises(diamond.SchemeError) as caught:
        load(f"local(every = 3, outer = sgd(lr = {schedule}))")
    [diagnostic] = caught.value.diagnostics
    assert diagnostic.help == "write `warmup = 2`"
