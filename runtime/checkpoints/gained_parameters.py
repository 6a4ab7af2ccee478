"""Migrates the state of a regression from format 2, which has fewer parameters.

Those that format 3 adds, such as the covariance, start at zero, which means unknown.
"""

from typing import Any

import numpy as np

from diamond.compiler.program.batches import put_global_array
from diamond.runtime.checkpoints import leaves
from diamond.runtime.checkpoints.manifest import Manifest

# Only `linear` and `logistic` store all of these.
_MARKS = {"params/diamond_totals", "params/spread", "params/errors", "params/descent"}


def make_gained(saved: Manifest, abstract: Any) -> leaves.Arrays:
    """Returns the parameters of `abstract` that a checkpoint's format does not have."""
    names = {leaf.name for leaf in saved.leaves}
    if saved.format > 2 or not names.issuperset(_MARKS):
        return {}
    return {
        name: put_global_array(np.zeros(x.shape, x.dtype), x.shape, x.sharding)
        for name, x in leaves.to_targets(abstract).items()
        if name.startswith("params/") and name not in names
    }
