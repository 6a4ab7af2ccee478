"""Tells what share of a pipeline's uploads goes into its evaluations.

An evaluation sends activations without a codec, so the held-out examples can cost as
much as hundreds of steps. A run still evaluates all of them, since its metrics would
otherwise differ from those of the same scheme on one machine.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from diamond.compiler.actors.stages.program import make_stage_scheme
from diamond.compiler.passes.count_memory import count_bytes as count_tree_bytes
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.actors.stages.evaluation import HELD_OUT, REPLICA
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.compact import estimate_packed_shapes
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.batches import DataDescription
from diamond.runtime.federation.stages.exchanges import StageExchanges
from diamond.runtime.federation.stages.message_schedule import BATCH, MessageSchedule

# Beyond this share of what the sites upload, the evaluations get a warning.
MAX_SHARE = 0.05


class Uploads(NamedTuple):
    """The bytes that all sites send in an undisturbed run, before the final model.

    Attributes:
        training: Those of the steps and the exchanges.
        parameters: Those with which all evaluations average the replicas.
        microbatch: What each microbatch of held-out examples adds to all evaluations.
        rows: The examples in such a microbatch.
    """

    training: float
    parameters: float
    microbatch: float
    rows: int


@dataclass(frozen=True)
class EvaluationBudget:
    """Weighs evaluations against training. The fields are those of a `PipelineSpec`."""

    job: StageJob
    description: DataDescription
    message_schedule: MessageSchedule
    get_exchanges: Callable[[int], StageExchanges]
    is_evaluated: Callable[[int], bool]

    def count_uploads(self) -> Uploads:
        """Returns the uploads of a spec that has held-out examples."""
        session = self.job.session
        hosted = self.job.hosted
        num_steps = session.scheme.train.steps
        num_replicas = hosted.num_replicas
        batch = estimate_packed_shapes(session.step_shapes, session.data.num_classes)
        shard = count_tree_bytes(batch) // num_replicas
        training = num_steps * sum(
            shard if route.topic == BATCH else count_bytes(form.choices[0])
            for route, forms in self.message_schedule.step.items()
            for form in forms
        )
        for stage in range(hosted.axis.size if num_replicas > 1 else 0):
            training += num_replicas * self.get_exchanges(stage).sent_bytes
        # Before the first step, the replicas are equal, and send no parameters.
        num_later = sum(map(self.is_evaluated, range(1, num_steps + 1)))
        messages = self.message_schedule.evaluation.items()
        # Under a quorum, all replicas have these routes, but only one evaluates.
        cuts = {
            hosted.grid.locate(r.sender).stage: x
            for r, x in messages
            if r.topic == HELD_OUT
        }
        crossing = sum(count_bytes(forms[0].choices[0]) for forms in cuts.values())
        trained = sum(
            count_bytes(x[0].choices[0]) for r, x in messages if r.topic == REPLICA
        )
        num_microbatches = make_stage_scheme(hosted).train.accumulate
        return Uploads(
            training,
            trained * num_later,
            crossing * (num_later + self.is_evaluated(0)) + shard // num_microbatches,
            session.step_examples // num_replicas // num_microbatches,
        )

    def describe(self) -> Iterator[str]:
        """Yields notes on which examples are evaluated, and any warning of the cost."""
        [(_, total, _)] = self.description["counts"]
        if not (count := count_held_out(self.job.session.data)):
            return
        if len(self.description.get("files", ())) > 1:
            yield (
                "an evaluation reads the held-out examples of the first replica that "
                "is present, and no more than every replica has"
            )
        if count < total:
            yield (
                f"this run evaluates {count:,} of {total:,} held-out examples, as it "
                "did when it began; to evaluate all, start a new run"
            )
        sent = self.count_uploads()
        steps = range(1, self.job.session.scheme.train.steps)
        size = sent.parameters + -(-count // sent.rows) * sent.microbatch
        # A run that evaluates only at its ends cannot do so less often. It is left
        # alone unless a smaller `held_out` could spare most of its traffic.
        is_rare = not (sent.parameters or any(map(self.is_evaluated, steps)))
        if is_rare and (count <= sent.rows or size <= sent.training):
            return
        if (share := size / (size + sent.training)) > MAX_SHARE:
            text = f"evaluations send {format_bytes(size)}, or {share:.1%} of all bytes"
            if sent.parameters:
                text += f", with {format_bytes(sent.parameters)} of parameters"
            ways = ["raise or remove `evaluate`"] * bool(
                self.job.session.scheme.train.evaluate
            )
            less = "a smaller `held_out`" if count > sent.rows else "`held_out = 0`"
            ways.append(f"give a new run {less}")
            yield as_warning(f"{text}: on a slow link, {', or '.join(ways)}")
