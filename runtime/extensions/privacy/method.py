"""Adapts the training loop to differentially private gradients (DP-SGD).

A `Method` tells the loop how a step learns from its examples. A private step differs
from a plain one in two ways. Its batch is a *Poisson sample*, which takes each row
independently with the same probability. The size of the sample therefore varies. That
size must stay secret, so the batch is padded to a fixed shape. The step's loss is
computed from the examples without noise, so it could reveal them and must not be shown
or logged.
"""

from collections.abc import Mapping

import jax

from diamond.dsl.vocabulary.queries.roles import find_person_column
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.training.engine import Backend, Wrapper
from diamond.runtime.core.training.session import Method, Session
from diamond.runtime.extensions.privacy.budget import describe_noise, warn_of_delta
from diamond.runtime.extensions.privacy.promise import (
    TITLE,
    format_promise,
    make_promise,
)
from diamond.runtime.extensions.privacy.sampling import Sampling, plan_sampling
from diamond.runtime.extensions.privacy.spare_steps import count_allowed_steps


def find_sampling(session: Session) -> Sampling | None:
    """Returns the sizes of a run's secret samples, or None if it is not private."""
    return plan_sampling(session.scheme, session.data, session.peers.num_processes)


class PrivateEngine(Wrapper):
    """Wraps an engine to hide the loss and the actual size of each sample.

    Every step reports the expected size as its number of examples.
    """

    has_loss = False

    def __init__(self, engine: Backend, expected_batch: int) -> None:
        super().__init__(engine)
        self.step_examples: int | None = expected_batch


class PrivateGradients(Method):
    """Gradient descent on clipped and noisy gradients of a Poisson sample (DP-SGD)."""

    def find_step_shapes(self, session: Session) -> Mapping[str, jax.ShapeDtypeStruct]:
        """Returns the shapes of a batch that is padded to the largest sample."""
        return self._sample(session).pad_shapes(session.data)

    def count_examples(self, session: Session) -> int:
        """Returns the expected size of a sample, since its actual size is secret."""
        return self._sample(session).batch

    def wrap(self, session: Session, engine: Backend, note: LogFn) -> PrivateEngine:
        """Returns an engine that reveals neither the loss nor the size of a sample."""
        return PrivateEngine(engine, self.count_examples(session))

    def describe_promise(self, session: Session) -> str:
        """Describes the privacy guarantee, and the noise that it needs."""
        sampling, steps = self._sample(session), session.scheme.train.steps
        noise = describe_noise(sampling, session.data, count_allowed_steps(steps))
        first, *rest = format_promise(make_promise(session.scheme))
        padded = sampling.num_parts * sampling.room
        units = "persons" if find_person_column(session.scheme) else "examples"
        size = (
            f"a step samples {sampling.batch:,} {units} on average, and is padded to "
            f"{padded:,}"
        )
        return "\n  ".join([TITLE, first, noise, size, *warn_of_delta(sampling), *rest])

    def _sample(self, session: Session) -> Sampling:
        sampling = find_sampling(session)
        assert sampling is not None, "only a scheme with `privacy` has this method"
        return sampling
