"""Whatever the language allows has a meaning, and nothing else does."""

import jax
import numpy as np
import pytest

from diamond.dsl.vocabulary import AUTO, Axis, OneBit, Scheme
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers import products
from tests.helpers.schemes import examples_of, task_of, tiny_batch
from tests.runtime.core.reference.runs import SGD, On, scheme_of


def sample_of_one_axis():
    """Returns a tenth of the legal schemes; every choice of the language is in one."""
    return (*products.star(), *products.one_axis().accepted[3::10])


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    "schemes",
    [
        sample_of_one_axis,
        lambda: products.one_axis().accepted,
        lambda: products.two_axes().accepted,
        lambda: products.drawn(60, seed=1),
    ],
    ids=["sample_of_one_axis", "one_axis", "two_axes", "drawn"],
)
def test_every_legal_scheme_runs(schemes):
    for scheme in schemes():
        engine = ReferenceEngine(scheme, task_of(scheme))
        state = engine.init(jax.random.key(0))
        for step in range(2):
            state, metrics = engine.step(state, tiny_batch(step, examples_of(scheme)))
        assert np.isfinite(metrics["loss"]).all(), scheme


@pytest.mark.parametrize(
    "scheme",
    [
        scheme_of(On(2, AUTO), precision="fp32"),
        scheme_of(On(2, codec=OneBit()), optimizer=SGD, precision="fp32"),
        Scheme("s", mesh=(Axis("a", 2),)),
    ],
    ids=["auto", "onebit", "roles"],
)
def test_what_the_language_refuses_has_no_meaning(scheme):
    with pytest.raises(ValueError, match="the scheme is invalid"):
        ReferenceEngine(scheme, task_of(scheme))
