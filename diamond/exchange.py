"""Replica synchronization algorithms as optax gradient transformations.

An exchange defines how model replicas along one mesh axis communicate, e.g. by gradient
averaging, local SGD or gossip. Use these transformations to add one to an existing
training loop without writing a scheme. Their `update` functions use collectives over a
named mesh axis, so they must run inside `shard_map`.
"""

from diamond.compiler.transformation import ExchangeState as ExchangeState
from diamond.compiler.transformation import (
    TransformationWithView as TransformationWithView,
)
from diamond.compiler.transformation import asynchronous as asynchronous
from diamond.compiler.transformation import elastic as elastic
from diamond.compiler.transformation import gossip as gossip
from diamond.compiler.transformation import hogwild as hogwild
from diamond.compiler.transformation import local as local
from diamond.compiler.transformation import pipelined as pipelined
from diamond.compiler.transformation import stale_synchronous as stale_synchronous
from diamond.compiler.transformation import synchronous as synchronous
