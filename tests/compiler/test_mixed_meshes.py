"""Drawn schemes in which padding, folding, clients and rare pairs of choices meet.

Each is certified, and follows the reference engine in fp64.
"""

import pytest

from diamond.dsl.emit import emit_scheme
from diamond.runtime.assembly.session import open_session
from tests.helpers.islands import fp64 as fp64
from tests.helpers.lockstep import train_in_lockstep
from tests.helpers.mixed_meshes import draw_mixed
from tests.helpers.schemes import write_corpus


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.usefixtures("fp64")
@pytest.mark.sweep(count=100)
def test_a_drawn_scheme_follows_the_reference(seed, tmp_path):
    scheme, num_devices, features = draw_mixed(seed)
    print(emit_scheme(scheme), f"on {num_devices} devices, with {sorted(features)}")
    write_corpus(tmp_path)
    session = open_session(scheme, tmp_path, num_devices=num_devices)
    assert session.program.mesh.size == num_devices
    train_in_lockstep(session.scheme, session.program, session.data.batch_at)
