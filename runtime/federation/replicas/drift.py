"""Notices replicas that should be equal, and are not.

The digests of `spec/own_code.py` do not show all that a plugin does, such as a callback
to the host. So at each evaluation at which the replicas should be equal, the sites also
send a sketch of theirs, which follows from the exchanged means alone.
"""

from collections.abc import Sequence

import jax
import numpy as np

from diamond.compiler.program.buffer_views import view_one_replica
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary import Quorum
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.queries.roles import is_masked
from diamond.runtime.core.training.session import Session
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.spec.run_spec import sketch_arrays

# Replicas may differ by this share of their norm, since unlike processors round the
# same update differently.
DRIFT_TOLERANCE = 1e-3


def may_compare_replicas(session: Session) -> bool:
    """Returns whether a run has a user's code, and sites that can send sketches."""
    scheme = session.scheme
    # Under masks, a site sends no number of its own, and under a quorum it may be late.
    has_quorum = any(isinstance(x.redundancy, Quorum) for x in scheme.replicas)
    if is_masked(scheme) or has_quorum:
        return False
    return bool(session.code_digests) or isinstance(scheme.model, PluginSums)


def compares_replicas(spec: ReplicaSpec, step: int) -> bool:
    """Returns whether the sites send sketches with their evaluation of `step`."""
    return may_compare_replicas(spec.session) and spec.sites_agree(step)


def sketch_replica(spec: ReplicaSpec, state: State) -> list[float]:
    """Returns two finite numbers that identify a site's trained parameters."""
    trained, _ = spec.island.program.executables.frozen.split(state.params)
    # An accelerator's array keeps its copy on the host, so this reads a view.
    views = (view_one_replica(x, x.shape) for x in jax.tree.leaves(trained))
    return [float(np.nan_to_num(x, posinf=0, neginf=0)) for x in sketch_arrays(views)]


def have_drifted(one: Sequence[float], other: Sequence[float]) -> bool:
    """Returns whether two results of `sketch_replica` differ by more than rounding.

    Example:
        >>> have_drifted([9, 1], [9, 1.0001]), have_drifted([9, 1], [9, 1.1])
        (False, True)
    """
    norm, _ = one
    return not np.allclose(one, other, rtol=0, atol=DRIFT_TOLERANCE * abs(norm))
