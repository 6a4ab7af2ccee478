"""Derives from the scheme all that the coordinator and the sites must agree on.

A spec is a scheme that has been planned for the sites' data. The coordinator and
each site derive it by themselves, and all get the same. The coordinator therefore knows
the shape of every message before it arrives, and a site knows which instructions the
scheme calls for.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any

import jax
import numpy as np

from diamond.dsl.vocabulary import Quorum
from diamond.dsl.vocabulary.queries.members import count_witnesses
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.actors.messages import Layouts
from diamond.runtime.actors.rounds.protocol import RoundConfig
from diamond.runtime.core.checkpoints import identity
from diamond.runtime.core.training.saving.run_store import describe_session
from diamond.runtime.core.training.session import Session

# Devices round the initial weights differently, in about the seventh digit. Two sets of
# initial weights therefore count as equal if they agree within this share of their
# norm.
START_TOLERANCE = 1e-4


def sketch_arrays(arrays: Iterable[Any]) -> list[float]:
    """Returns the norm and a fixed projection of the first values of each array."""
    squares = projection = 0.0
    for array in arrays:
        values = np.asarray(array).reshape(-1)[: 2**16].astype(np.float64)
        squares += float(values @ values)
        projection += float(values @ np.cos(np.arange(len(values))))
    return [math.sqrt(squares), projection]


def count_bytes(layouts: Layouts) -> int:
    """Returns the total size of arrays."""
    return sum(jax.numpy.dtype(t).itemsize * math.prod(shape) for t, shape in layouts)


class RunSpec(ABC):
    """What every spec has, whether its sites are replicas or a pipeline's stages.

    Attributes:
        session: The scheme with its data, its model and loss, and its exchange plan.
        num_sites: The number of replicas, or of the stages of all replicas.
        num_replicas: The number of whole models.
        num_stages: The sites of one replica.
        quorum: If set, lets a pipeline's other replicas go on without a lost one.
        make_round_config: Returns the coordinator's settings, given `--min-sites`.
        num_steps: Length of the run.
        step_examples: Number of examples that a site trains on in a step.
        known_tokenizer: At a site, the digest of the coordinator's tokenizer, if any.
        base_digests: At a stage, the digests of its pretrained parameters, if any.
    """

    session: Session
    num_sites: int
    num_replicas: int
    num_stages = 1
    quorum: Quorum | None = None
    make_round_config: Callable[[int], RoundConfig]
    num_steps: int
    step_examples: int
    known_tokenizer: str | None = None
    base_digests: dict[str, str] | None = None

    @property
    def grid(self) -> SiteGrid:
        """Says which stage of which replica each site trains."""
        return SiteGrid(num_replicas=self.num_replicas, num_stages=self.num_stages)

    @property
    def skips_batches(self) -> bool:
        """Whether a NaN or infinity makes all sites roll back and skip its batch."""
        return self.session.scheme.train.non_finite != "stop"

    @property
    def allows_repeats(self) -> bool:
        """Whether a site with a fault may send all back to their checkpoint.

        Under a robust mean it may not, since no single site is trusted.
        """
        return count_witnesses(self.session.scheme) == 1

    @property
    def meta(self) -> identity.Meta:
        """The settings against which a resumed run is checked."""
        return describe_session(self.session)

    @cached_property
    @abstractmethod
    def digest(self) -> str:
        """A digest of the spec, which has to be the same at all ends."""

    @cached_property
    @abstractmethod
    def start_sketch(self) -> list[float]:
        """The result of `sketch_arrays` that identifies the initial weights."""

    @abstractmethod
    def ends_round(self, step: int) -> bool:
        """Returns whether a zero-based step is the last of its round."""

    @abstractmethod
    def is_evaluated(self, step: int, ends_run: bool = False) -> bool:
        """Returns whether the scheme calls for an evaluation after `step` steps."""

    def find_round_end(self, start: int) -> int:
        """Returns the step count at the end of the round that has step `start`."""
        steps = range(start, self.num_steps)
        return next((s + 1 for s in steps if self.ends_round(s)), self.num_steps)

    def has_same_start(self, sketch: list[float]) -> bool:
        """Returns whether another `start_sketch` is that of the same weights."""
        limit = START_TOLERANCE * self.start_sketch[0]
        return bool(np.abs(np.subtract(sketch, self.start_sketch)).max() <= limit)

    def count_wire_bytes(self) -> dict[str, float]:
        """Returns the most bytes that a device sends in a step, by axis."""
        return self.session.plan.wire_bytes()
