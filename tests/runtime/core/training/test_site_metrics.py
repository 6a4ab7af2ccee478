"""Sites that processes evaluate by themselves have the metrics of one evaluation."""

import dataclasses

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base.processes import ALONE
from diamond.runtime.core.training.backends import MeshEngine
from diamond.runtime.core.training.evaluation.site_metrics import make_site_measure
from diamond.runtime.failures import InvalidSchemeError

TEXT = """
model mlp { width = 8; layers = 1 }
data digits { batch = 32; partition = labels(classes = 5) }
mesh { site = 4 }
replicas over site { }
"""


class Captured(Exception):
    """Ends an evaluation when it has its own sums."""


class Peers:
    """Gives a process the sums of the other one, once they are known."""

    others = None

    def all_gather(self, value):
        if self.others is None:
            self.others = value
            raise Captured
        return [value, self.others]


def of_process(data, here):
    """Returns the data as a process sees it that has some of the sites."""
    datasets = {site: data.datasets[site] for site in sorted(here)}
    return dataclasses.replace(data, datasets=datasets)


LORA = TEXT.replace("{ }", "{ consistency = local(every = 2) }") + (
    "train { adapt = lora(rank = 1) }"
)


@pytest.mark.filterwarnings("ignore:D153")
def test_a_site_evaluates_its_frozen_weights_where_they_are():
    def list_buffers(tree):
        shards = (x.addressable_data(0) for x in jax.tree.leaves(tree))
        return {x.unsafe_buffer_pointer() for x in shards}

    scheme, models = load_text(LORA)[0], []
    program, data = diamond.compile(scheme), of_process(diamond.open_data(scheme), [0])
    state, measure = (
        program.init(jax.random.key(0)),
        program.executables.measure_locally,
    )
    program.executables.measure_locally = lambda *x: models.append(x[0]) or measure(*x)
    with pytest.raises(Captured):
        MeshEngine(program, data, Peers()).evaluate(state, data.held_out())
    _, base = program.executables.frozen.split(state.params)
    assert list_buffers(base) < list_buffers(models[0]) == list_buffers(models[1])


def test_a_sharded_model_is_never_gathered_on_one_device():
    text = TEXT.replace("site = 4", "site = 2; chip = 2")
    scheme, _ = load_text(text + "parallelism { zero(stage = 3) over chip }")
    program, examples = diamond.compile(scheme), diamond.open_data(scheme).held_out()
    state, rows = program.init(jax.random.key(0)), np.arange(3, 40)
    del program.executables.measure_locally
    params = program.executables.consolidate(state, keeps_dims=True)
    measure = make_site_measure(program, None)
    _, expected = program.evaluate_parts(state, examples, [rows])
    total = measure(params, examples, rows).totals["loss"]
    assert total / 37 == pytest.approx(expected["loss"], rel=1e-5)
    assert measure(params, examples, rows[:0]).totals == {}


def test_sites_evaluated_apart():
    scheme, _ = load_text(TEXT)
    program, data = diamond.compile(scheme), diamond.open_data(scheme)
    state, peers = program.init(jax.random.key(0)), Peers()
    whole = MeshEngine(program, data, ALONE).evaluate
    expected = whole(state, data.held_out())
    assert len(expected.per_site) == 4
    first, second = of_process(data, (0, 1)), of_process(data, (2, 3))
    with pytest.raises(Captured):
        evaluate = MeshEngine(program, second, peers).evaluate
        evaluate(state, second.held_out())
    evaluate = MeshEngine(program, first, peers).evaluate
    found = evaluate(state, first.held_out())
    assert found.overall == pytest.approx(expected.overall, rel=1e-5)
    for one, other in zip(found.per_site, expected.per_site, strict=True):
        assert one == pytest.approx(other, rel=1e-5)


def test_metrics_that_need_all_examples_in_one_place():
    scheme, _ = load_text(TEXT.replace("mesh", "train { metrics = [f1] }\nmesh"))
    program, data = diamond.compile(scheme), diamond.open_data(scheme)
    with pytest.raises(InvalidSchemeError, match="`metrics` needs the examples"):
        MeshEngine(program, of_process(data, (0,)), ALONE)
