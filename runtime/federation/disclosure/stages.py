"""Lists for a site's user what will leave a site that is a stage of a pipeline.

The sizes come from the run's schedule of messages, which the guards enforce too. The
list is part of the text that the user agrees to. A run can also do without what the
lines of `OPTIONAL` name. `summary.py` shows the totals in brief.
"""

import math
from collections import Counter
from collections.abc import Sequence

from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.runtime.actors.stages import evaluation, step
from diamond.runtime.base.storage.sites import FIRST_STEP
from diamond.runtime.core.data.compact import pack_batch
from diamond.runtime.federation.generation.stages import generates_text
from diamond.runtime.federation.spec.inputs import name_inputs
from diamond.runtime.federation.spec.own_code import list_code_disclosures
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.message_schedule import (
    BATCH,
    EXAMPLES,
    MessagesByRoute,
)
from diamond.runtime.federation.stages.saved_arrays import (
    SavedArrays,
    count_packed_bytes,
)
from diamond.runtime.federation.stages.spec import PipelineSpec

_TOPICS = {
    BATCH: "the tokens of the batch, or whatever else its examples consist of",
    EXAMPLES: "the tokens of the held-out examples, or whatever else they consist of",
    step.ACTIVATIONS: "the activations of this stage's last block",
    step.GRADIENTS: "the gradients of the activations that it has received",
    step.NORM: "the norm of its gradient, for `{}`",
    step.SHARED_GRADIENT: "the gradients of the parameters that it shares",
    step.SHARED_PARAMETER: "the parameters that it shares",
    evaluation.HELD_OUT: "the activations of the held-out examples, without a codec",
    evaluation.REPLICA: "the trained parameters of this stage, without a codec",
}
DATA_IS_READ = (
    "tokens and activations leave the sites, so the coordinator and every site can "
    "read all of the data: the tokens are the text itself, and activations and their "
    "gradients reveal it too"
)
# These lines stand in for a site's own list where its figures are not known.
IN_GENERAL = (
    DATA_IS_READ,
    "from a site with data, the tokens of its training and held-out examples",
    "activations, to the next site, and their gradients, to the previous one",
    "from a last stage, the loss of each step and the held-out metrics",
    "among any replicas of a stage, its updates, and its parameters for evaluations",
    "the trained parameters of each stage, at the end",
)
PACE = (
    "now and then, for `status`: the kind of its device, how long it computes and "
    "waits, and the rates of its link"
)
COPIES = (
    "after each checkpoint, as far as the link allows, and beyond that total: a copy "
    "of what this stage has trained, with its optimizer and any tokenizer, which the "
    "coordinator keeps, and may pass on to another site"
)
DIRECT = (
    "if this site or a neighboring stage offers an address: the same messages directly "
    "to that neighbor, who then sees this machine's address; beyond that total, other "
    "sites' tokens, norms and shared parameters that this site passes on, and to the "
    "coordinator the rates of these links (--relay-only declines all this)"
)
ANSWERS = (
    "whenever the coordinator's user prompts the model, between steps or after the "
    "end, and beyond that total: this stage's activations for that text, or from a "
    "last stage the tokens of the answer (--no-answer declines this)"
)
# A run can do without what these lines name, so a site whose stored consent lacks one
# sends none of it. A line is recognized by how it begins, which must therefore stay.
OPTIONAL = (COPIES, PACE, DIRECT, ANSWERS)


def list_stage_disclosures(spec: PipelineSpec, site: int) -> list[str]:
    """Returns the lines that list what leaves a site, grouped by when it leaves."""
    start, in_step, in_evaluation = (
        _count_messages(spec, messages, site) for messages in spec.message_schedule
    )
    num_evaluations = _count_evaluations(spec)
    replica, stage = spec.grid.locate(site)
    model = count_bytes(list(spec.list_model(stage).trained.values()))
    if exchanged := spec.get_exchanges(stage).sent_bytes:
        sites = _name_sites([x for x in spec.grid.list_holders(stage) if x != site])
        what = f"the updates that it exchanges with {sites}, on average"
        in_step[what] = math.ceil(exchanged / spec.num_steps)
    total = count_sent_bytes(spec, site)
    is_first = site in spec.readers
    is_last = stage == spec.num_stages - 1
    once = []
    if is_first:
        once.append("the counts and shapes of the examples, to all other sites")
    if is_first and "files" in spec.description:
        once.append("digests of its data and its tokenizer, to all other sites")
    once += list_code_disclosures(spec.session)
    steps = _format_sizes(in_step)
    if is_last:
        steps.append("the loss")
    if spec.skips_batches:
        steps.append("whether the step is not finite")
    evaluations = _format_sizes(in_evaluation)
    if is_last and (replica == 0 or spec.quorum):
        evaluations.append("the held-out metrics")
    inputs = f", with {name_inputs(spec)}" if is_first else ""
    sections = {
        "whenever training starts": once + _format_sizes(start),
        f"in each of up to {describe_steps(spec)}": steps,
        f"in each evaluation, {format_count(num_evaluations, 'time')}": evaluations,
        "at the end": [
            f"the trained parameters of this stage: {format_bytes(model)}{inputs}"
        ],
    }
    lines = []
    for title, part in sections.items():
        lines += [f"{title}:", *(f"  {line}" for line in part)] if part else []
    return [
        DATA_IS_READ,
        *lines,
        f"in all, about {format_bytes(total)} without headers; more after a rollback",
    ]


def count_sent_bytes(spec: PipelineSpec, site: int) -> int:
    """Returns what a site sends in all of `list_steps`, without headers and copies."""
    start, in_step, in_evaluation = (
        _count_messages(spec, messages, site).total()
        for messages in spec.message_schedule
    )
    stage = spec.grid.locate(site).stage
    if exchanged := spec.get_exchanges(stage).sent_bytes:
        in_step += math.ceil(exchanged / spec.num_steps)
    steps = len(list_steps(spec)) * in_step
    evaluations = _count_evaluations(spec) * in_evaluation
    model = count_bytes(list(spec.list_model(stage).trained.values()))
    return start + steps + evaluations + model


def list_steps(spec: PipelineSpec) -> range:
    """Returns the steps on the run's present data, to which a site has to agree."""
    return range(spec.description.get(FIRST_STEP, 0), spec.num_steps)


def describe_steps(spec: PipelineSpec) -> str:
    """Returns the result of `list_steps` as text for the user."""
    steps = list_steps(spec)
    text = format_count(len(steps), "step")
    return f"{text} on other data, after step {steps.start:,}" if steps.start else text


def _count_evaluations(spec: PipelineSpec) -> int:
    steps = list_steps(spec)
    has_initial = steps.start == 0 and spec.is_evaluated(0)
    return has_initial + sum(spec.is_evaluated(step + 1) for step in steps)


def count_copy_bytes(spec: PipelineSpec, site: int) -> int:
    """Returns the size of one copy of a site's checkpoint."""
    return count_packed_bytes(SavedArrays(spec, spec.grid.locate(site).stage).trained)


def list_optional(spec: PipelineSpec, site: int) -> list[str]:
    """Returns the lines of `OPTIONAL` that apply, with the size of a site's copies."""
    size = count_copy_bytes(spec, site)
    lines = (x for x in OPTIONAL if x != ANSWERS or generates_text(spec.session))
    return [f"{x}: {format_bytes(size)} each" if x == COPIES else x for x in lines]


def _count_messages(
    spec: PipelineSpec, messages: MessagesByRoute, site: int
) -> Counter[str]:
    """Returns the bytes that a site sends, by their content and their recipients."""
    sizes = Counter[str]()
    data = spec.session.data
    train = spec.session.scheme.train
    for (sender, to, topic), forms in messages.items():
        if sender != site or topic not in _TOPICS:  # A receipt has no content.
            continue
        size = sum(count_bytes(form.choices[0]) for form in forms)
        if topic in (BATCH, EXAMPLES):
            batch = spec.job.read_shard(0) if topic == BATCH else data.held_out()
            size = sum(x.nbytes for x in pack_batch(batch, spec.shard_shapes))
        what = _TOPICS[topic].format("clip" if train.clip else "skip_spikes")
        if topic == step.ACTIVATIONS and spec.job.parts[0].form:
            what += ", and any others that later blocks read"
        sizes[f"{what}, to {_name_sites(to)}"] = size
    return sizes


def _name_sites(sites: Sequence[int]) -> str:
    return f"site{'s' * (len(sites) > 1)} {', '.join(map(str, sites))}"


def _format_sizes(sizes: Counter[str]) -> list[str]:
    return [f"{what}: {format_bytes(size)}" for what, size in sizes.items()]
