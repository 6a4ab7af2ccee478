"""Members whose optimizer state is in host memory train as the others do."""

from functools import partial

import jax
import pytest

from diamond.compiler.actors.collectives import loop_back
from diamond.compiler.actors.island import Island
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.step.offload.turns import HOST, Turns
from tests.helpers.islands import ADAM, compile_scheme, simulate, write_scheme
from tests.helpers.islands import fp64 as fp64

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fp64")]
TRAIN = f"optimizer = {ADAM}; clip = 0.5; offload = optimizer"
CLAUSES = {
    "gradients": "compression = int8(block = 8)",
    "delayed": "consistency = local(every = 4, outer = nesterov, delay = 2)",
    "queued": "consistency = local(every = 2, delay = 3, progress = keep)",
    "averaged": "consistency = local(every = 2, state = average)",
    "reset": "consistency = local(every = 2, state = reset)",
}


@pytest.mark.parametrize("name", [*CLAUSES, "server"])
def test_a_run_that_loses_a_member_follows_the_reference(tmp_path, name) -> None:
    text = write_scheme(CLAUSES.get(name, "consistency = asynchronous"), train=TRAIN)
    delays = dict.fromkeys(range(6), 0.1)
    run = simulate(text, tmp_path, delays=delays, kill_at={1: 0.7})
    assert run.select("lost") and run.select("joined")
    run.assert_replayed()


@pytest.mark.parametrize("name", CLAUSES)
def test_no_turn_takes_the_whole_optimizer_state(monkeypatch, name) -> None:
    peaks, fetched, call = [], [], Turns.__call__

    def watch(self, *arguments):
        sizes = {t.key: self.compile(t).memory_analysis() for t in self.turns}
        peaks.append(self.count_peak_bytes(lambda t: sizes[t.key].temp_size_in_bytes))
        for turn in self.turns:
            fetched.append(
                count_bytes([v.aval for v in self._on_host & {*turn.inputs}])
            )
        return call(self, *arguments)

    monkeypatch.setattr(Turns, "__call__", watch)
    model = "mlp { width = 64; layers = 12 }"
    session, _ = compile_scheme(write_scheme(CLAUSES[name], model=model, train=TRAIN))
    shapes = session.data.example_shapes()
    island = Island(session.scheme, session.task, session.plan, shapes, jax.devices())
    state = island.program.init(jax.random.key(0))
    batch = {key: x[:8] for key, x in session.data.batch_at(0).items()}
    for _ in range(4):
        pending = island.begin_step(state, batch, 0)
        state, _ = island.finish_step(pending, island.full_group, partial(loop_back, 4))
        moments = jax.tree.leaves(state.optimizer[0].nu)
        assert {x.sharding.memory_kind for x in moments} == {HOST}
    size = count_bytes(state.params)
    assert max(fetched) < 1.1 * size  # The moments have twice that size.
    if not count_bytes((state.rules, state.mixers)):
        assert max(peaks) < 3 * size  # With the parameters and their gradients.
