"""Legality rules for the `train` block: optimizer, schedules, batch and clipping.

The optimizer is stored as a `Call`, the name and arguments of an optax function, and is
checked against recorded signatures without importing optax. A *codec* is a compression
method for the values that replicas exchange.
"""

import math
from collections.abc import Iterator

from diamond.dsl.legality import fixes
from diamond.dsl.legality.exchanges.compression import get_feedback
from diamond.dsl.legality.exchanges.onebit import ADAM_OPTIMIZERS
from diamond.dsl.legality.finding import (
    CLAUSES,
    RUN_LENGTH_LABEL,
    Finding,
    SchemePath,
    label_size,
    suggest_multiple,
    warn_no_effect,
)
from diamond.dsl.legality.timeline import (
    ClausePhase,
    iter_phases,
    iter_stretches,
    list_optimizing_servers,
)
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.compression import Dgc, Int8, OneBit, Sign, TileTopK
from diamond.dsl.vocabulary.consistency import Local, Nesterov
from diamond.dsl.vocabulary.data import Digits, Images, Table
from diamond.dsl.vocabulary.optax.check_call import check_call
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, find_signature
from diamond.dsl.vocabulary.optax.traits import NOT_ELEMENTWISE, WITHOUT_MOMENTUM
from diamond.dsl.vocabulary.parallelism import DataParallel, Pipeline
from diamond.dsl.vocabulary.phases import DataLength, Percent, Tokens
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.registry import COMPRESSION, term_name
from diamond.dsl.vocabulary.scheme import Axis, Scheme, list_data_lengths
from diamond.dsl.vocabulary.training import Call


def check_optimizer_call(scheme: Scheme) -> Iterator[Finding]:
    """Checks the optimizer's name and arguments against optax's signatures."""
    for subpath, error in check_call(scheme.train.optimizer):
        yield Finding.at(("train", "optimizer", *subpath), error)


# Maps each schedule argument that marks the end of a stage to the number of steps that
# must follow it. For example, a warm-up is pointless without one further step.
MIN_STEPS_AFTER = {
    "warmup": 1,
    "warmup_steps": 1,
    "transition_begin": 1,
    "decay_steps": 0,
    "transition_steps": 0,
}
# Schedules that decay by a factor every `transition_steps`, and so never end.
UNBOUNDED_SCHEDULES = ("exponential_decay", "warmup_exponential_decay_schedule")


def _iter_schedules(scheme: Scheme) -> Iterator[tuple[SchemePath, Call]]:
    """Yields each hyperparameter schedule of the optimizer, with its location."""
    for argument, value in scheme.train.optimizer.arguments:
        if isinstance(value, Call):
            yield ("train", "optimizer", argument), value


def find_stage_ends(schedule: Call, num_steps: int) -> dict[str, int]:
    """Returns the step at which each stage of a schedule ends, by argument name."""
    ends: dict[str, int] = {}
    for name, length in schedule.arguments:
        # A length that depends on the data is checked once the data is open.
        if isinstance(length, Percent) and not isinstance(num_steps, DataLength):
            ends[name] = length.count_steps(num_steps)
        elif isinstance(length, int) and not isinstance(length, DataLength):
            ends[name] = length
    if schedule.name in UNBOUNDED_SCHEDULES:
        ends.pop("transition_steps", None)
    elif "transition_steps" in ends:
        # Convert the duration to an absolute step.
        ends["transition_steps"] += ends.get("transition_begin", 0)
    return ends


def check_schedule_lengths(scheme: Scheme) -> Iterator[Finding]:
    """Checks that hyperparameter schedules fit the run.

    A schedule that is too long is only a warning, because the run can be resumed with
    more steps.
    """
    num_steps = scheme.train.steps
    for path, schedule in _iter_schedules(scheme):
        ends = find_stage_ends(schedule, scheme.train.steps)
        for name, margin in MIN_STEPS_AFTER.items():
            if ends.get(name, 0) + margin <= num_steps:
                continue
            yield Finding(
                "D053",
                f"`{name}` of `{schedule.name}` ends at step {ends[name]}, but the "
                f"run has {num_steps} steps",
                (*path, name),
                expected=f"at most {num_steps - margin} steps",
                help="shorten it, unless you will continue the run with more `steps`",
                labels=(RUN_LENGTH_LABEL,),
                severity="warning",
            )
            break  # One warning per schedule is enough.


def check_schedule_warmups(scheme: Scheme) -> Iterator[Finding]:
    """Requires `decay_steps`, which in optax includes the warm-up, to outlast it."""
    for path, schedule in _iter_schedules(scheme):
        ends = find_stage_ends(schedule, scheme.train.steps)
        warmup, decay = ends.get("warmup_steps"), ends.get("decay_steps")
        if warmup is not None and decay is not None and warmup >= decay > 0:
            yield Finding(
                "D058",
                f"`decay_steps` of `{schedule.name}` is {decay}, but its warm-up "
                f"already takes {warmup} steps",
                (*path, "decay_steps"),
                expected=f"more than {warmup} steps",
                help="include the warm-up steps in `decay_steps`",
                labels=(((*path, "warmup_steps"), "the warm-up"),),
            )


def check_token_lengths(scheme: Scheme) -> Iterator[Finding]:
    """Rejects a length in tokens if the data is known to have none."""
    data, lengths = scheme.data, list_data_lengths(scheme)
    if isinstance(data, Digits | Images | Table) and Tokens in map(type, lengths):
        yield Finding(
            "D027",
            f"a length is given in tokens, but `data {term_name(data)}` has none",
            ("train", "steps") if type(scheme.train.steps) is Tokens else ("train",),
            expected="a number of steps or epochs",
        )


def get_batch_size(scheme: Scheme) -> int | None:
    """Returns the global batch size, or None if user-supplied data declares none."""
    data = scheme.data  # A plugin's `batch` may mean anything.
    return None if data is None or isinstance(data, PluginData) else data.batch


def check_batch_size(scheme: Scheme) -> Iterator[Finding]:
    """Requires the batch to split evenly over devices and accumulation steps."""
    batch_axes = list_batch_axes(scheme)
    num_microbatches = scheme.train.accumulate
    divisor = math.prod(axis.size for axis in batch_axes) * num_microbatches
    batch_size = get_batch_size(scheme)
    # The compiler checks user-supplied data.
    if batch_size is not None and batch_size % divisor:
        factors = [f"{axis.name} {axis.size}" for axis in batch_axes]
        labels = [label_size(axis, "members") for axis in batch_axes if axis.size > 1]
        if num_microbatches > 1:
            labels.append((("train", "accumulate"), "microbatches"))
            factors.append(f"accumulate {num_microbatches}")
        # A batch that only suits these shards may not suit a pipeline.
        num_parts = count_microbatches(scheme)
        expected = suggest_multiple(batch_size, count_batch_parts(scheme))
        if num_parts > 1:
            expected += f", since each shard has {num_parts} microbatches"
        yield Finding(
            "D044",
            f"a batch of {batch_size} cannot be split into {divisor} equal shards "
            f"({' x '.join(factors)})",
            ("data", "batch"),
            expected=expected,
            labels=tuple(labels),
            # An axis whose strategy is `auto`, or invalid, may not split the batch.
            depends_on=(("mesh",), *(("parallelism", x.name) for x in batch_axes)),
        )


def count_microbatches(scheme: Scheme) -> int:
    """Returns into how many parts a pipeline splits its batch, or 1 without one."""
    pipelines = iter_active_strategies(scheme, Pipeline)
    return math.lcm(*(pipeline.microbatches for _, pipeline in pipelines))


def count_batch_parts(scheme: Scheme) -> int:
    """Returns the product of shards and microbatches, which must divide a batch."""
    num_shards = math.prod(axis.size for axis in list_batch_axes(scheme))
    return num_shards * scheme.train.accumulate * count_microbatches(scheme)


def list_batch_axes(scheme: Scheme) -> list[Axis]:
    """Returns the mesh axes whose devices receive different examples."""
    model_axes = {
        parallel.axis
        for parallel in scheme.parallelism
        if not isinstance(parallel.strategy, DataParallel)
    }
    return [axis for axis in scheme.mesh if axis.name not in model_axes]


def check_unreached_intervals(scheme: Scheme) -> Iterator[Finding]:
    """Warns if an interval of evaluations or checkpoints is longer than the run."""
    train = scheme.train
    for name in ("evaluate", "checkpoint", "archive"):
        every = getattr(train, name)
        effect = {
            "evaluate": " to evaluate only at the end",
            "checkpoint": " to save by the clock",
        }.get(name, "")
        # Hosted stages evaluate a pretrained model before step 1 only with `evaluate`.
        is_removable = name != "evaluate" or train.pretrained is None
        if every is not None and every > train.steps:
            yield warn_no_effect(
                f"`{name} = {every}` of `train` has no effect: the run only has "
                f"{train.steps} steps",
                ("train", name),
                f"at most {train.steps}" + f", or no `{name}`{effect}" * is_removable,
                (RUN_LENGTH_LABEL,),
            )


def check_evaluations(scheme: Scheme) -> Iterator[Finding]:
    """Warns about best-checkpoint tracking or early stopping without `evaluate`."""
    train = scheme.train
    if train.evaluate is not None:
        return
    for name, term in (("keep", train.keep), ("stop", train.stop)):
        if term is not None:
            yield warn_no_effect(
                f"`{name} = {term_name(term)}` of `train` has no effect: the run only "
                "evaluates at its end",
                ("train", name),
                "`evaluate` in `train`, such as `evaluate = 100`",
            )


def check_empty_scheme(scheme: Scheme) -> Iterator[Finding]:
    """Warns if the scheme declares nothing."""
    if scheme == Scheme(scheme.name):
        yield Finding(
            "D067",
            "the scheme is empty: there is no model, no data and no mesh",
            (),
            expected="a block, such as `data digits { batch = 256 }`",
            severity="warning",
        )


# Codecs that hold back part of each gradient and send it in a later step.
ACCUMULATING_CODECS = tuple(row.term for row in COMPRESSION if row.defers_gradients)


def check_gradient_clip(scheme: Scheme) -> Iterator[Finding]:
    """Rejects settings that need a step's gradient norm, if that is unavailable."""
    for name in ("clip", "skip_spikes"):
        if getattr(scheme.train, name) is not None:
            yield from _check_gradient_norm(scheme, name)


def _check_gradient_norm(scheme: Scheme, name: str) -> Iterator[Finding]:
    for phase, _ in iter_phases(scheme, OneBit):
        reason = "it exchanges Adam's momentum, not gradients"
        yield _report_norm_conflict(name, phase, reason, Sign())
    for stretch in iter_stretches(scheme, *CLAUSES):
        codec = stretch.compression.term
        # A sparse codec accumulates unsent gradients in its error-feedback residual.
        if (
            stretch.exchanges_gradients
            and isinstance(codec, ACCUMULATING_CODECS)
            and get_feedback(codec) is not False
            and not (isinstance(codec, TileTopK) and codec.density == 1)
        ):
            reason = (
                "it sends the accumulated gradients of many steps at once, which "
                f"{'clipping' if name == 'clip' else 'skipping'} would mostly discard"
            )
            yield _report_norm_conflict(name, stretch.compression, reason, Int8())


def _report_norm_conflict(
    name: str, phase: ClausePhase, reason: str, alternative: Sign | Int8
) -> Finding:
    return Finding(
        "D140",
        f"`{name}` cannot be combined with `{phase.name}` over `{phase.axis}`: "
        f"{reason}",
        ("train", name),
        fixes=(fixes.remove(("train", name)), fixes.write(phase.path, alternative)),
        labels=(phase.label,),
    )


def check_server_optimizer(scheme: Scheme) -> Iterator[Finding]:
    """Requires an elementwise, unmasked optimizer with a parameter server.

    Each server shard is a slice of the flattened parameters, without names or shapes.
    """
    optimizer = scheme.train.optimizer
    reason = NOT_ELEMENTWISE.get(optimizer.name)
    if reason is None and "mask" in dict(optimizer.arguments):
        reason = "its `mask` selects parameters by name"
    if reason is None:
        return
    for phase in list_optimizing_servers(scheme):
        yield Finding(
            "D080",
            f"`{optimizer.name}` cannot be combined with `parameter_server` over "
            f"`{phase.axis}`: each owner updates its own shard of the parameters, "
            f"but {reason}",
            ("train", "optimizer"),
            expected="an elementwise optimizer, such as `adamw`",
            fixes=(
                fixes.use_optimizer(("train", "optimizer"), "adamw"),
                fixes.write(phase.path, AllReduce()),
            ),
            labels=((phase.path, f"`{phase.axis}` has a server here"),),
            is_unbuilt=True,
        )


def check_doubled_momentum(scheme: Scheme) -> Iterator[Finding]:
    """Warns if both Deep Gradient Compression and the optimizer apply momentum."""
    optimizer = scheme.train.optimizer
    for phase, dgc in iter_phases(scheme, Dgc):
        if dgc.momentum > 0 and _has_momentum(optimizer):
            yield Finding(
                "D069",
                f"`dgc` over `{phase.axis}` has `momentum = {dgc.momentum}`, but "
                f"`{optimizer.name}` also uses momentum: it would be applied twice",
                phase.path,
                expected="an optimizer without momentum, such as `sgd(lr = 0.1)`",
                help="disable momentum in either `dgc` or the optimizer",
                labels=((("train", "optimizer"), "also uses momentum"),),
                severity="warning",
            )


def check_overshoot(scheme: Scheme) -> Iterator[Finding]:
    """Warns if Adam's momentum adds to the delay of amplified outer steps."""
    optimizer = scheme.train.optimizer
    b1 = dict(optimizer.arguments).get("b1", 0.9)
    if optimizer.name not in ADAM_OPTIMIZERS or not isinstance(b1, float) or b1 <= 0.8:
        return
    for phase, local in iter_phases(scheme, Local):
        outer, is_busy = local.outer, local.delay >= max(local.every - 1, 1)
        if is_busy and isinstance(outer, Nesterov) and outer.lr > 1:
            yield Finding(
                "D212",
                f"the rounds over `{phase.axis}` have an outer rate of {outer.lr}, "
                f"and overshoot with the `b1 = {b1}` of `{optimizer.name}`",
                ("train", "optimizer"),
                expected="`b1` of at most 0.8",
                help="give the optimizer `b1 = 0.5`",
                labels=((phase.path, "the rounds"),),
                severity="warning",
            )


def _has_momentum(optimizer: Call) -> bool:
    signature = find_signature(optimizer.name, OPTIMIZERS)
    if signature is None or signature.function:
        return False
    # Optimizers like SGD have an explicit `momentum` argument. Others, like Adam, are
    # assumed to have momentum unless they are listed as exceptions.
    if parameter := signature.find_parameter("momentum"):
        return bool(dict(optimizer.arguments).get("momentum", parameter.default))
    return optimizer.name not in WITHOUT_MOMENTUM
