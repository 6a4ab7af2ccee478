"""Drawn schemes in which padding, folding, clients and rare pairs of choices meet.

Each is certified, and follows the reference engine in fp64.
"""

import jax
import numpy as np
import pytest

from diamond.dsl.emit import emit_scheme
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.islands import fp64 as fp64
from tests.helpers.mixed_meshes import draw_mixed
from tests.helpers.odd_meshes import assert_close
from tests.helpers.schemes import write_corpus


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.usefixtures("fp64")
@pytest.mark.sweep(count=100)
def test_a_drawn_scheme_follows_the_reference(seed, tmp_path):
    scheme, num_devices, features = draw_mixed(seed)
    print(emit_scheme(scheme), f"on {num_devices} devices, with {sorted(features)}")
    write_corpus(tmp_path)
    session = open_session(scheme, tmp_path, num_devices=num_devices)
    program, data = session.program, session.data
    assert program.mesh.size == num_devices
    program.certify()
    engine = ReferenceEngine(session.scheme, session.task)
    state, truth = program.init(jax.random.key(0)), engine.init(jax.random.key(0))
    for step in range(scheme.train.steps):
        state, metrics = program.step(state, data.batch_at(step))
        truth, expected = engine.step(truth, data.batch_at(step))
        losses = np.asarray(metrics["loss"]).reshape(engine.num_members, -1).mean(1)
        np.testing.assert_allclose(
            losses, np.ravel(expected["loss"]), 1e-9, err_msg=f"step {step}"
        )
    for member in range(engine.num_members):
        assert_close(
            program.member_params(state, member), engine.member_params(truth, member)
        )
