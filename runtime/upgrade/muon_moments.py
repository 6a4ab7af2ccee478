"""Migrates Muon state from old checkpoints, which chose Muon or Adam by tensor rank.

The optimizer `muon` updates hidden matrices with Muon, and all other parameters with
Adam. In a checkpoint of format 1, every tensor of rank 2 has Muon's momentum, and every
other one has Adam's two moments. A parameter that now gets the other optimizer keeps
its momentum. If that is Adam, the second moment is estimated from the momentum.
"""

import re
from collections.abc import Iterable, Mapping

from diamond.runtime.core.checkpoints.leaves import Arrays

WARNING = (
    "this checkpoint gave `muon` the tensors of rank 2: from here on it gets the "
    "hidden matrices, and Adam the embedding and the head"
)
_MOMENT = re.compile(r"(.*)/inner_states/(?:muon|adam)/.*?/(mu|nu)/(.*)")
# For gradients that are mostly noise, E[g^2] = (1 + beta) / (1 - beta) E[momentum^2],
# here at Muon's default beta. For others it is too large, which only shortens steps.
_SECOND_MOMENT_FACTOR = 39.0


def find_moved(saved: Iterable[str], expected: Iterable[str]) -> dict[str, str | None]:
    """Maps each moment that is on one side only to the saved momentum that yields it.

    Those that are no longer needed map to None.
    """
    old, new = set(saved), set(expected)
    momenta = {
        (match[1], match[3]): match[0]
        for match in map(_MOMENT.fullmatch, old - new)
        if match and match[2] == "mu"
    }
    matches = filter(None, map(_MOMENT.fullmatch, old ^ new))
    return {
        match[0]: momenta[match[1], match[3]] if match[0] in new else None
        for match in matches
        if (match[1], match[3]) in momenta
    }


def convert(moved: Mapping[str, str | None], saved: Arrays) -> Arrays:
    """Returns the missing moments on the host, given the result of `find_moved`."""
    moments = {}
    for name, source in moved.items():
        if source and (match := _MOMENT.fullmatch(name)):
            momentum = saved[source]
            is_second = match[2] == "nu"
            moments[name] = (
                _SECOND_MOMENT_FACTOR * momentum**2 if is_second else momentum
            )
    return moments
