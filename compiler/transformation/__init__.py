"""Replica averaging as optax transformations, for hand-written training loops.

These factories are published as `diamond.exchange`. The ones in `gradients` run before
the optimizer and can be chained with it. The ones in `parameters` run after
`optax.apply_updates`. All must be applied inside `jax.shard_map`.
"""

from diamond.compiler.transformation.gradients import asynchronous as asynchronous
from diamond.compiler.transformation.gradients import hogwild as hogwild
from diamond.compiler.transformation.gradients import pipelined as pipelined
from diamond.compiler.transformation.gradients import (
    stale_synchronous as stale_synchronous,
)
from diamond.compiler.transformation.gradients import synchronous as synchronous
from diamond.compiler.transformation.parameters import elastic as elastic
from diamond.compiler.transformation.parameters import gossip as gossip
from diamond.compiler.transformation.parameters import local as local
from diamond.compiler.transformation.transform import ExchangeState as ExchangeState
from diamond.compiler.transformation.transform import (
    TransformationWithView as TransformationWithView,
)
