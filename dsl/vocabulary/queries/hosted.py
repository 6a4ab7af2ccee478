"""Describes a pipeline whose stages run as separate programs, one per host (MPMD).

On the mesh engine, all stages of a pipeline run one program in lockstep. Under
`diamondc launch --engine actors`, a stage can instead be a process that holds only its
own part of the model, and sends messages to its neighbors. That needs the pipeline on
the outermost axis of the mesh, or just inside an outermost axis of replicas.
"""

import math
from dataclasses import replace
from typing import NamedTuple

from diamond.dsl.vocabulary.parallelism import Pipeline
from diamond.dsl.vocabulary.queries.roles import (
    has_private_files,
    iter_active_strategies,
)
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.dsl.vocabulary.redundancy import Quorum
from diamond.dsl.vocabulary.scheme import Axis, Replicas, Scheme


class HostedPipeline(NamedTuple):
    """A scheme whose pipeline has a host for each stage of each replica.

    Attributes:
        scheme: The scheme as the user has written it.
        pipeline: The settings of its pipeline.
        axes: The axes whose members are hosts: that of the replicas if there is one,
            and then that of the stages.
        saved_cut: The blocks of each stage with which the run began, as in `"9, 7"`.
            It is None for a new run, and empty if the checkpoints do not record them.
        is_direct: Whether bytes and times are predicted for stages that send straight
            to each other, and not through the coordinator.
    """

    scheme: Scheme
    pipeline: Pipeline
    axes: tuple[Axis, ...]
    saved_cut: str | None = None
    is_direct: bool = False

    @property
    def axis(self) -> Axis:
        """The axis of the stages."""
        return self.axes[-1]

    @property
    def num_hosts(self) -> int:
        """The stages of all replicas. Host r S + s is stage s of replica r."""
        return math.prod(axis.size for axis in self.axes)

    @property
    def num_replicas(self) -> int:
        """The number of whole pipelines."""
        return self.num_hosts // self.axis.size

    @property
    def grid(self) -> SiteGrid:
        """Says which stage of which replica each host trains."""
        return SiteGrid(num_replicas=self.num_replicas, num_stages=self.axis.size)

    @property
    def num_host_devices(self) -> int:
        """The devices of one stage, which are those of all further axes."""
        return math.prod(axis.size for axis in self.scheme.mesh[len(self.axes) :])

    @property
    def shares_norm(self) -> bool:
        """Whether each stage needs the norm of all stages' gradients for its update."""
        train = self.scheme.train
        return train.clip is not None or train.skip_spikes is not None

    @property
    def quorum(self) -> Quorum | None:
        """The setting that lets the other replicas go on without a lost one, if any."""
        terms = (block.redundancy for block in self.scheme.replicas)
        return next((term for term in terms if isinstance(term, Quorum)), None)

    @property
    def readers(self) -> range:
        """The sites of a served run that have data, in the order of their replicas."""
        has_own = has_private_files(self.join_stages()) or self.quorum
        return range(0, self.num_hosts if has_own else 1, self.axis.size)

    def label(self, host: int) -> str:
        """Returns a host's place in words, such as `stage 0 of replica 1`."""
        # The axes' names are not used. One of them is often `site`, and its ranks are
        # not the numbers of the sites of a served run if there are replicas.
        replica, stage = self.grid.locate(host)
        return f"stage {stage}" + f" of replica {replica}" * (self.num_replicas > 1)

    def has_site_per_stage(self, num_hosts: int | None) -> bool:
        """Returns whether `diamondc serve` makes each stage a site.

        A pipeline inside an axis of replicas runs on the devices of each site, unless
        `num_hosts`, the value of `--hosts`, counts the stages of all replicas.
        """
        return len(self.axes) == 1 or num_hosts == self.num_hosts

    def join_stages(self) -> Scheme:
        """Returns the scheme without its pipeline, whose model the stages divide.

        Its outermost axis always holds replicas. If the pipeline was outermost, its
        axis remains with a single one.
        """
        scheme, name = self.scheme, self.axis.name
        others = tuple(each for each in scheme.parallelism if each.axis != name)
        outermost, replicas = self.axes[0], scheme.replicas
        if outermost == self.axis:
            outermost, replicas = (
                replace(outermost, size=1),
                (Replicas(name), *replicas),
            )
        mesh = outermost, *scheme.mesh[len(self.axes) :]
        return replace(scheme, mesh=mesh, parallelism=others, replicas=replicas)

    def split_stages(self, joined: Scheme) -> Scheme:
        """Inverts `join_stages`, and keeps what has been changed in `joined` since."""
        mesh, parallelism = self.scheme.mesh, self.scheme.parallelism
        return replace(
            joined, mesh=mesh, parallelism=parallelism, replicas=self.scheme.replicas
        )


def find_hosted_pipeline(scheme: Scheme) -> HostedPipeline | None:
    """Returns how a scheme's stages would get hosts, or None if they cannot.

    Example:
        >>> from diamond.dsl.vocabulary import Parallel
        >>> mesh = Axis("site", 2), Axis("stage", 3), Axis("chip", 4)
        >>> stages, replicas = (Parallel(Pipeline(), "stage"),), (Replicas("site"),)
        >>> scheme = Scheme("a", mesh=mesh, parallelism=stages, replicas=replicas)
        >>> hosted = find_hosted_pipeline(scheme)
        >>> hosted.num_hosts, hosted.num_host_devices, hosted.label(3)
        (6, 4, 'stage 0 of replica 1')
    """
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        axes = scheme.mesh[: scheme.mesh.index(axis) + 1]
        has_replicas = any(block.axis == axes[0].name for block in scheme.replicas)
        if len(axes) == 1 or (len(axes) == 2 and has_replicas):
            return HostedPipeline(scheme, pipeline, axes)
    return None
