"""The messages between a parameter server and its members.

    member sends    server replies
    Ready           Compute with a batch shard id and the model, as soon as the
                    scheduler allows it, or Evaluate with the model to evaluate
    Pull            Compute with the next chunk of the model, if it has several chunks
    Gradient        as for Ready, after handling the gradient
    NonFinite       as for Ready, after rolling back to the latest checkpoint
    Measured        nothing

A member is a process that computes gradients, and a batch shard is the part of a batch
that one member computes. The scheduler applies the scheme's consistency rule, which may
make a fast member wait. A large model is sent in several chunks. `Ready`, `NonFinite`
and `Measured` are declared in `actors/protocol.py`, because training without a server
uses them too.
"""

from collections.abc import Sequence

from diamond.runtime.actors.messages import Array, Message, index_kinds
from diamond.runtime.base.storage.untrusted_json import Count


class Compute(Message, kind="train"):
    """The server asks for the gradient of a batch shard, with a chunk of its model.

    Under `local`, it asks for the displacement after a step on that shard and on each
    of `later`, which has their ids and steps.
    """

    shard_id: Count
    step: Count
    arrays: Sequence[Array] = ()
    later: tuple[tuple[Count, Count], ...] | None = None


class Evaluate(Message, kind="evaluate"):
    """The server asks a member to evaluate the model in `arrays`, or to end the run.

    If `ends` is set, the run ends, after the evaluation if there is one. `arrays` is
    empty if the message only ends the run.
    """

    step: Count
    ends: bool
    arrays: Sequence[Array] = ()


class Pull(Message, kind="pull"):
    """The member asks for the next chunk of the model."""


class Gradient(Message, kind="push"):
    """The member pushes the compressed gradient of its batch shard, with the loss."""

    loss: float
    arrays: Sequence[Array] = ()


FROM_MEMBER = index_kinds(Pull, Gradient)
TO_MEMBER = index_kinds(Compute, Evaluate)
