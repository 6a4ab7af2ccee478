"""Defines what a scheme means, by simulating every replica in NumPy.

A *scheme* is the user's declaration of a distributed run. This *reference engine*
follows its equations one replica after another, and tests compare the compiled program
with it. It therefore repeats the compiler's algorithms on purpose, in their plainest
form. Start reading at `engine.py`, which takes a step in these stages:

1. `timeline.py` says which settings apply at this step, and `phases.py` initializes
   their part of the state (`state.py`) when they change.
2. `batches.py` divides the batch, and each replica computes its gradient
   (`jax_ops.py`). Batch statistics, weighted or contrastive losses, privacy and a
   pipeline's codec have their own modules.
3. The rules in `consistency/` decide when to exchange gradients or parameters.
4. `exchange.py` carries that out, in a pattern from `centralization/` and with a codec
   from `compression/`.
5. `updates.py` applies the optimizer, between the exchanges of those two kinds.

`replay/` recomputes a run of independent processes from its log of events.
"""

from diamond.runtime.core.reference.engine import ReferenceEngine as ReferenceEngine
from diamond.runtime.core.reference.state import ReferenceState as ReferenceState
