"""The implementations of the loss of long sequences, and where each applies.

    one_pass    computes each block's logits once, for the loss and its gradients
    blockwise   computes them again in the backward pass

`reduce_logits` of the whole logits defines both, and is what short sequences get.
"""

from typing import Any, NamedTuple

from diamond.compiler.kernels.choice import choose, run_choice
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.cross_entropy.one_pass import Score, score_in_one_pass
from diamond.compiler.kernels.operation import Implementation, Operation


class LossCase(NamedTuple):
    """The shape of one device's logits, and what else they consist of."""

    num_examples: int
    num_tokens: int
    num_classes: int
    is_sharded: bool
    has_trained_tokens: bool

    def describe(self) -> str:
        """Names the call by its shape."""
        return f"{self.num_tokens:,} tokens, {self.num_classes:,} classes"


def score_logits(
    logits: FactoredLogits, score: Score, batch: Any, *, is_sharded: bool
) -> Any:
    """Returns `score(logits, batch)`. `is_sharded` says that devices split the classes.

    Raises:
        ValueError: If `DIAMOND_LOSS` has an unknown value.
    """
    num_examples, num_tokens, num_classes = logits.shape
    has_trained = logits.trained is not None
    case = LossCase(num_examples, num_tokens, num_classes, is_sharded, has_trained)
    return run_choice(choose(LOSS, case), logits, score, batch)


def _find_one_pass_obstacle(case: LossCase, kind: str) -> str:
    if case.is_sharded:
        return "devices that split the classes would send a message for each block"
    return "`tokens` of `lora` replaces some logits" if case.has_trained_tokens else ""


_ONE_PASS = Implementation(
    name="one_pass",
    description="in blocks, whose logits are computed once",
    function=score_in_one_pass,
    find_obstacle=_find_one_pass_obstacle,
)
_BLOCKWISE = Implementation(
    name="blockwise",
    description="in blocks, whose logits are computed twice",
    function=lambda logits, score, batch: score(logits, batch),
)
LOSS = Operation(
    name="loss",
    implementations=(_ONE_PASS, _BLOCKWISE),
    # The first row has not run on a GPU, so it is not the default.
    settings={"blockwise": _BLOCKWISE, "one_pass": _ONE_PASS},
)
