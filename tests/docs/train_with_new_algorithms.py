"""Trains with what docs/development/adding_an_algorithm.md adds, program beside oracle.

Each scheme is one of its axes, outermost first: name, size, and what stands over it.
"""

import sys
from typing import Any

import jax

import diamond
from diamond.dsl.legality import check_legality
from diamond.dsl.vocabulary import (
    Gossip,
    Local,
    ParameterServer,
    Scheduled,
    Synchronous,
    Zero,
)
from diamond.runtime.reference import ReferenceEngine
from tests.compiler.programs import program_of
from tests.helpers.comparison import follow_copies, shadow
from tests.helpers.conversion import Pair
from tests.helpers.schemes import task_of, tiny_batch
from tests.helpers.shards import cut_scheme

CODEC = diamond.PowerOfTwo()  # type: ignore[attr-defined]
FORGETFUL = diamond.PowerOfTwo(feedback=False)  # type: ignore[attr-defined]
RULE = diamond.Papa(every=2, keep=0.75)  # type: ignore[attr-defined]

# The first two have both beside all-reduce, gossip, `local` and `zero`; the others are
# a slow test.
SCHEMES: tuple[tuple[tuple[str, int, Any], ...], ...] = (
    (
        ("site", 2, {"consistency": RULE, "compression": CODEC}),
        ("host", 2, {"centralization": Gossip()}),
    ),
    (
        ("site", 2, {"consistency": Local(every=4)}),
        ("host", 2, {"consistency": RULE}),
        ("chip", 2, Zero(2, CODEC)),
    ),
    (("host", 4, {"compression": CODEC}),),
    (("host", 4, {"consistency": RULE}),),
    (("site", 2, {"consistency": RULE}), ("host", 2, {"compression": CODEC})),
    (("host", 2, {"compression": CODEC, "centralization": ParameterServer()}),),
    (("host", 2, {"compression": FORGETFUL, "centralization": Gossip()}),),
    (("host", 2, {"compression": CODEC, "consistency": Local(every=2)}),),
)


def main(part: str) -> None:
    """Holds each scheme against the oracle, and its bytes against the plan."""
    jax.config.update("jax_enable_x64", True)
    for axes in SCHEMES[:2] if part == "first" else SCHEMES[2:]:
        scheme = cut_scheme(*axes)
        assert not [f for f in check_legality(scheme) if f.severity == "error"]
        pair = Pair(program_of(scheme), ReferenceEngine(scheme, task_of(scheme)))
        pair.program.certify()
        if scheme.parallelism:
            follow_copies(pair, tiny_batch, steps=4, tolerance=1e-10)
        else:
            assert shadow(pair, tiny_batch, steps=4, tolerance=1e-10).beyond == 0
    # Copies that stay apart may not turn synchronous.
    turns = Scheduled(((RULE, 4), (Synchronous(), None)))
    found = check_legality(cut_scheme(("host", 2, {"consistency": turns})))
    assert "D059" in {finding.code for finding in found}


if __name__ == "__main__":
    main(sys.argv[1])
