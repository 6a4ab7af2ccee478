"""Every way to start a run makes the same checks before its first step."""

import contextlib
import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from PIL import Image

import diamond
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.runtime.actors import launch
from diamond.runtime.assembly import run
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.session import open_session
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import DataError, InvalidSchemeError
from diamond.runtime.federation.coordinator import serve
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.site.replicas.setup import SiteSetup
from diamond.runtime.federation.spec import summaries
from diamond.runtime.federation.state.record import Record
from diamond.runtime.tools.comparison import trials
from tests.helpers.studies import KilledError, Watcher, kill

pytestmark = pytest.mark.filterwarnings("ignore:.*(`spread`|parts of a batch)")


def line(*, rngs: nnx.Rngs):
    return nnx.Linear(1, 1, rngs=rngs)


def wrapping(model, batch):
    return model(batch["x"] - 1).mean()


def spreading(model, batch):
    outputs = model(batch["x"])[:, 0]
    return outputs.mean(), {"spread": jnp.abs(outputs).mean()}


def pairing(model, batch):
    outputs = model(batch["x"])
    return outputs.mean(), {"spread": outputs.reshape(-1, 2).sum(0).std()}


def skipping(model, batch, ignore: int = 0):
    return model(batch["x"])[ignore:].mean()


def counting(shrinks: bool = False):
    def make_batch(step):
        return {"x": np.ones((8 - 2 * step * shrinks, 1), np.uint8)}

    return diamond.dataset(make_batch)


def load(data, train, model="line { }"):
    diamond.model(line), diamond.data(counting)
    for loss in (wrapping, spreading, pairing, skipping):
        diamond.loss(loss)
    return load_text(f"""
        model {model}
        data {data}
        train {{ steps = 4; evaluate = 2; {train} }}
        mesh {{ site = 2 }}
        replicas over site {{ consistency = local(every = 2) }}
    """)[0]


def on_mesh(scheme, root, watcher):
    run.run_session(open_session(scheme, root), root / "run", watcher)


def on_actors(scheme, root, watcher):
    limits = {"min_members": 1, "num_spares": 0, "max_restarts": 0}
    launch.launch_islands(
        scheme, None, watcher, root=root, run_dir=root / "run", **limits
    )


def at_coordinator(scheme, root, watcher):
    summary = summaries.summarize(scheme, open_scheme_data(scheme, root), 0)
    gathered = {protocol.SUMMARY: [summary] * 2}
    with open_run(root / "run", scheme.name):
        (root / "run" / "sites").mkdir(exist_ok=True)
        record = Record(
            scheme=emit_scheme(scheme), gathered=gathered, format=serve.FORMAT_VERSION
        )
        record.write(root / "run")
    options = serve.ServeOptions(root=root, run_dir=root / "run", listen="127.0.0.1:1")
    serve.serve_sites(scheme, options, watcher)


class Echo(list):
    """A coordinator at which the other site has said the same."""

    send = list.append

    def receive(self):
        values = json.loads(json.dumps([self[-1].header["value"]] * 2))
        return protocol.Gathered(values)


def at_site(scheme, root, watcher):
    link, setup = Echo(), SiteSetup(scheme, 0, root, {}, True, watcher.note)
    try:
        setup.open_spec(link, lambda *_: None, "")
    finally:
        assert [message.kind for message in link] == [protocol.SUMMARY]


@pytest.fixture(params=[on_mesh, on_actors, at_coordinator, at_site])
def start(request, tmp_path, monkeypatch):
    """Starts a run, ends it where it would begin to train, and returns its notes."""
    for site in range(2):
        x = np.arange(20, dtype=np.float32)[:, None]
        np.savez(tmp_path / f"{site}.npz", x=x, y=x)
        np.savez(
            tmp_path / f"{site}odd.npz", x=x[: 10 + 10 * site], y=x[: 10 + 10 * site]
        )
    monkeypatch.setattr(run, "open_run", lambda *_, **__: kill())
    monkeypatch.setattr(launch, "open_run", lambda *_, **__: kill())
    monkeypatch.setattr(serve.Authority, "create", lambda *_, **__: kill())

    def start(*scheme):
        watcher = Watcher()
        with contextlib.suppress(KilledError):
            request.param(load(*scheme), tmp_path, watcher)
        return "\n".join(watcher.notes)

    start.has_rows = request.param is not at_coordinator
    return start


def arrays(name=""):
    file = f"{{site}}{name}.npz"
    return f'arrays {{ file = "{file}"; batch = 8; held_out = 0.1; partition = files }}'


def schedule_free(lr):
    return optax.contrib.schedule_free_sgd(lr)


def dropping(model, batch):
    mask = jax.random.bernoulli(jax.random.key(0), 0.5, (len(batch["x"]), 5))
    return (model(batch["x"]) * mask).mean()


@pytest.mark.parametrize("start", [on_actors, at_coordinator], indirect=True)
@pytest.mark.parametrize(
    ("word", "train"),
    [
        ("training_point", "loss = spreading; optimizer = schedule_free(lr = 0.1)"),
        ("held_out_dropout", "loss = dropping"),
    ],
)
def test_hosts_refuse_a_hazard_unless_allowed(start, monkeypatch, word, train):
    diamond.optimizer(schedule_free), diamond.loss(dropping)
    monkeypatch.setattr(launch, "open_run", open_run)
    monkeypatch.setattr(launch, "open_job", lambda *_: kill())
    data = 'arrays { file = "0.npz"; batch = 8; held_out = 0.2 }'
    with pytest.raises(InvalidSchemeError, match=rf"`allow = \[{word}\]`"):
        start(data, train)
    assert word not in start(data, f"{train}; allow = [{word}]")


def at_new_site(scheme, root, watcher):
    setup = SiteSetup(scheme, 0, root, {}, True, watcher.note, is_new=True)
    setup.open_spec(Echo(), lambda *_: kill(), "")


def in_comparison(scheme, root, watcher):
    diamond.compare({"a": scheme}, steps=1, seeds=1, root=root, progress=False)


@pytest.mark.parametrize("start", [on_mesh, on_actors], indirect=True)
def test_unscaled_numbers_are_refused_unless_allowed(start, monkeypatch, tmp_path):
    for module in run, launch:
        monkeypatch.setattr(module, "open_run", open_run)
        monkeypatch.setattr(module, "check_new_codecs", lambda *_: kill())
    rows = "".join(f"{500 + i},{i % 2}\n" for i in range(20))
    (tmp_path / "a.csv").write_text(f"x,y\n{rows}")
    table, mlp = 'table {{ files = "a.csv"; target = y; batch = 4; {} }}', "mlp { }"
    with pytest.raises(
        InvalidSchemeError, match=r"`x`: add `scale = standard`.*unscaled_numbers"
    ):
        start(table.format(""), "", mlp)
    assert "scale" not in start(table.format("scale = standard"), "", mlp)
    assert "scale" not in start(table.format(""), "allow = [unscaled_numbers]", mlp)


def test_any_site_may_have_the_unscaled_numbers(tmp_path):
    for site, size in enumerate((5, 500)):
        (tmp_path / f"{site}.csv").write_text("x,y\n" + f"{size},0\n{size},1\n" * 10)
    table = 'table { files = "{site}.csv"; target = y; batch = 4; partition = files }'
    notes = []
    open_scheme_data(load(table, "", "mlp { }"), tmp_path, log=notes.append)
    assert sum("unscaled_numbers" in note for note in notes) == 1


@pytest.mark.parametrize(
    ("x", "y", "problem"),
    [
        ([0] * 19 + [8000], 1, "as large as an input"),
        (range(20), 3e5, "targets beyond"),
        (range(20), 300, ""),
    ],
)
def test_unscaled_numbers_from_python(x, y, problem, tmp_path):
    arrays = np.array(x, np.float32)[:, None], np.full(20, y, np.float32)
    scheme = diamond.loads("model mlp { }; train { loss = mean_squared_error }")
    data = diamond.dataset(arrays, batch=20)
    hazards = open_session(scheme, tmp_path, user_data=data).hazards
    assert [problem in hazard.message for hazard in hazards] == [True] * bool(problem)


def test_a_comparison_with_stored_results_is_not_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / "a.csv").write_text("x,y\n" + "500,0\n501,1\n" * 10)
    scheme = load('table { files = "a.csv"; target = y; batch = 4 }', "", "mlp { }")
    (file := tmp_path / "a.diamond").write_text(emit_scheme(scheme))
    command = ["compare", str(file), "--seeds=1"]
    with monkeypatch.context() as patch:
        patch.setattr(trials, "check_hazards", lambda *_, **__: None)
        assert run_guarded(diamondc, [*command, "--steps=2"]) == 0
    assert run_guarded(diamondc, [*command, "--steps=2"]) == 0
    assert "from the journal" in capsys.readouterr().err
    assert run_guarded(diamondc, [*command, "--steps=4"]) == 1


@pytest.mark.parametrize("start", [at_new_site, in_comparison], indirect=True)
def test_sites_and_comparisons_refuse_a_hazard_of_the_data(start, tmp_path):
    for name in "cat", "Cat ", "dog":
        (tmp_path / "pets" / name).mkdir(parents=True)
        for index in range(4):
            Image.new("RGB", (2, 2)).save(tmp_path / "pets" / name / f"{index}.png")
    images = 'images { files = "pets"; size = [2, 2]; batch = 4; held_out = 0.25 }'
    with pytest.raises(InvalidSchemeError, match=r"look alike.*alike_classes"):
        start(images, "", "mlp { width = 2 }")


def test_an_unknown_metric_is_refused(start):
    with pytest.raises(InvalidSchemeError, match="unknown metric `width`"):
        start("counting { }", "loss = spreading; keep = best(metric = width)")


def test_idle_settings_and_narrow_arithmetic_are_named(start):
    notes = start("counting { }", "loss = wrapping; keep = best")
    assert "`keep` has no effect" in notes
    assert "computes in uint8" in notes


def test_an_own_metric_needs_its_direction(start):
    with pytest.raises(InvalidSchemeError, match="higher `spread` is better: add `be"):
        start(arrays(), "loss = spreading; keep = best(metric = spread)")


def test_an_own_metric_is_taken_with_its_direction(start):
    keep = "keep = best(metric = spread, better = lower)"
    assert "spread" not in start(arrays(), f"loss = spreading; {keep}")


# Sites are refused any held-out examples for a loss that compares them.
@pytest.mark.parametrize("start", [on_mesh, on_actors], indirect=True)
def test_held_out_examples_that_the_loss_cannot_take_are_refused(start):
    start(arrays(), "loss = pairing")
    with pytest.raises(InvalidSchemeError, match="fails on the last 3 held-out"):
        start(arrays("odd"), "loss = pairing")


@pytest.mark.parametrize("start", [on_mesh], indirect=True)
def test_a_plugins_own_ignore_is_not_taken_for_a_target(start, tmp_path):
    x = np.ones((20, 1), np.float32)
    for site in range(2):
        np.savez(tmp_path / f"{site}zeros.npz", x=x, y=0 * x)
    assert "target" not in start(arrays("zeros"), "loss = skipping")


def test_a_site_holds_the_plan_against_its_total_before_it_sends(tmp_path):
    policies, link = {tmp_path / "sent": diamond.Policy(bytes=10)}, Echo()
    scheme = load("digits { batch = 8 }", "", "mlp { width = 4; layers = 1 }")
    setup = SiteSetup(scheme, 0, tmp_path, policies, True, print)
    with pytest.raises(InvalidSchemeError, match="would leave this site in 4 steps"):
        setup.open_spec(link, lambda *_: None, "")
    assert not link


def test_batches_that_vary_are_refused_where_they_are_read(start):
    refusal = pytest.raises(DataError, match="step 1")
    with refusal if start.has_rows else contextlib.nullcontext():
        assert "warning" not in start("counting { shrinks = true }", "loss = spreading")
