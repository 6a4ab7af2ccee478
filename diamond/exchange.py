"""Replica synchronization algorithms as optax gradient transformations.

An exchange defines how model replicas along one mesh axis communicate, e.g. by gradient
averaging, local SGD or gossip. Use these transformations to add one to an existing
training loop without writing a scheme. Their `update` functions use collectives over a
named mesh axis, so they must run inside `shard_map`.
"""

from diamond.runtime.base.system.libraries import (
    explain_library_errors as _explain_library_errors,
)

# `import diamond.exchange` bypasses the package's lazy names, which do the same.
with _explain_library_errors():
    import optax as _optax  # noqa: F401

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
from diamond.compiler.transformation.state import ExchangeState as ExchangeState
from diamond.compiler.transformation.transform import (
    TransformationWithView as TransformationWithView,
)
