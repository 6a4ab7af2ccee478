"""Lets a regression resume from a checkpoint of format 2, which lacks some parameters.

A run directory's *format* is the version of its layout. From format 3 on, a
regression's parameters include results such as its coefficients' covariance. When an
older checkpoint is loaded, those start at zero, which the regression reads as unknown.
"""

from typing import Any

import numpy as np

from diamond.compiler.program.batches import put_global_array
from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.core.checkpoints.manifest import Manifest

# These names identify the checkpoint of a `linear` or `logistic` regression.
_MARKS = {"params/diamond_totals", "params/spread", "params/errors", "params/descent"}


def make_gained(saved: Manifest, abstract: Any) -> leaves.Arrays:
    """Returns zeros for each parameter of `abstract` that an old regression lacks.

    `abstract` has the shapes of the state to restore, and `saved` describes the
    checkpoint. The result is empty unless that is a regression's, of format 2 or
    earlier.
    """
    names = {leaf.name for leaf in saved.leaves}
    if saved.format > 2 or not names.issuperset(_MARKS):
        return {}
    return {
        name: put_global_array(np.zeros(x.shape, x.dtype), x.shape, x.sharding)
        for name, x in leaves.to_targets(abstract).items()
        if name.startswith("params/") and name not in names
    }
