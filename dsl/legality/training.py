"""Legality rules for the `train` block: optimizer, schedules, batch and clipping.

The optimizer is stored as a `Call`, the name and arguments of an optax function, and is
checked against recorded signatures without importing optax. A *codec* is a compression
method for the values that replicas exchange.
"""

import math
from collections.abc import Iterator

from diamond.dsl.legality.finding import (
    RUN_LENGTH_LABEL,
    Finding,
    PathLabel,
    suggest_multiple,
    warn_no_effect,
)
from diamond.dsl.legality.timeline import SYNC_CLAUSES, iter_phases, iter_segments
from diamond.dsl.vocabulary.centralization import ParameterServer
from diamond.dsl.vocabulary.compression import Dgc, OneBit
from diamond.dsl.vocabulary.data import Arrays
from diamond.dsl.vocabulary.optax.check_call import check_call
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, find_signature
from diamond.dsl.vocabulary.optax.traits import NOT_ELEMENTWISE, WITHOUT_MOMENTUM
from diamond.dsl.vocabulary.parallelism import Ensemble, Expert, Zero
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import COMPRESSION, term_name
from diamond.dsl.vocabulary.training import Call
from diamond.dsl.vocabulary.traits import exchanges_gradients


def check_optimizer_call(scheme: Scheme) -> Iterator[Finding]:
    """Checks the optimizer's name and arguments against optax's signatures."""
    for subpath, error in check_call(scheme.train.optimizer):
        path = ("train", "optimizer", *subpath)
        yield Finding(error.code, error.message, path, error.expected, error.help)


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


def check_schedule_lengths(scheme: Scheme) -> Iterator[Finding]:
    """Checks that hyperparameter schedules fit the run and outlast their warm-up.

    A schedule that is too long is only a warning, because the run can be resumed with
    more steps.
    """
    steps = scheme.train.steps
    for argument, schedule in scheme.train.optimizer.arguments:
        if not isinstance(schedule, Call):
            continue
        path = ("train", "optimizer", argument)
        ends = {key: step for key, step in schedule.arguments if isinstance(step, int)}
        if schedule.name in UNBOUNDED_SCHEDULES:
            ends.pop("transition_steps", None)
        elif "transition_steps" in ends:
            # Convert the duration to an absolute step.
            ends["transition_steps"] += ends.get("transition_begin", 0)
        late_arguments = [
            name
            for name, margin in MIN_STEPS_AFTER.items()
            if ends.get(name, 0) + margin > steps
        ]
        if late_arguments:
            name = late_arguments[0]
            yield Finding(
                "D053",
                f"`{name}` of `{schedule.name}` ends at step {ends[name]}, but the "
                f"run has {steps} steps",
                (*path, name),
                expected=f"at most {steps - MIN_STEPS_AFTER[name]} steps",
                help="shorten it, unless you will continue the run with more `steps`",
                labels=(RUN_LENGTH_LABEL,),
                severity="warning",
            )
        # In optax, `decay_steps` includes the warm-up.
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


def check_batch_size(scheme: Scheme) -> Iterator[Finding]:
    """Requires the batch to split evenly over devices and accumulation steps."""
    batch_axes = [axis for axis in scheme.mesh if splits_batch(scheme, axis.name)]
    accumulate = scheme.train.accumulate
    divisor = math.prod(axis.size for axis in batch_axes) * accumulate
    # User-supplied data has no declared batch size and is checked by the compiler.
    batch = getattr(scheme.data, "batch", divisor)
    if batch % divisor:
        factors = [f"{axis.name} {axis.size}" for axis in batch_axes]
        labels: list[PathLabel] = [
            (("mesh", axis.name), f"{axis.size} members")
            for axis in batch_axes
            if axis.size > 1
        ]
        if accumulate > 1:
            labels.append((("train", "accumulate"), "microbatches"))
            factors.append(f"accumulate {accumulate}")
        sizes = " x ".join(factors)
        yield Finding(
            "D044",
            f"a batch of {batch} cannot be split into {divisor} equal shards ({sizes})",
            ("data", "batch"),
            expected=suggest_multiple(batch, divisor),
            labels=tuple(labels),
            depends_on=(("mesh",),),
        )


def splits_batch(scheme: Scheme, axis: str) -> bool:
    """Whether the devices along `axis` receive different examples.

    True for replicas, ensembles, ZeRO and expert parallelism. Under the other
    strategies, devices cooperate on the same examples.
    """
    return not any(
        parallel.axis == axis
        and not isinstance(parallel.strategy, Zero | Expert | Ensemble)
        for parallel in scheme.parallelism
    )


def check_unreached_intervals(scheme: Scheme) -> Iterator[Finding]:
    """Warns if the evaluation or checkpoint interval is longer than the run."""
    steps = scheme.train.steps
    for name in ("evaluate", "checkpoint"):
        every = getattr(scheme.train, name)
        if every is not None and every > steps:
            yield warn_no_effect(
                f"`{name} = {every}` of `train` has no effect: the run only has "
                f"{steps} steps",
                ("train", name),
                f"at most {steps}, or no `{name}` to {name} only at the end",
                (RUN_LENGTH_LABEL,),
            )


def check_unused_inputs(scheme: Scheme) -> Iterator[Finding]:
    """Warns if `inputs` selects an array by name from a single-array .npy file."""
    data = scheme.data
    if isinstance(data, Arrays) and data.file.endswith(".npy") and data.inputs != "x":
        yield warn_no_effect(
            "`inputs` of `arrays` has no effect: a .npy file has only one array",
            ("data", "inputs"),
            "no `inputs`, or a .npz file",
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
    """Rejects global-norm clipping if the full gradient of a step is unavailable."""
    if scheme.train.clip is None:
        return
    conflicts = [phase for phase, _ in iter_phases(scheme, ParameterServer, OneBit)]
    for segment in iter_segments(scheme, *SYNC_CLAUSES, "compression"):
        topology, rule, codec = segment.phases
        # A sparse codec accumulates unsent gradients in its error-feedback residual.
        has_feedback = getattr(codec.term, "feedback", True)
        accumulates = has_feedback and isinstance(codec.term, ACCUMULATING_CODECS)
        if accumulates and exchanges_gradients(topology.term, rule.term):
            conflicts.append(codec)
    for phase in conflicts:
        name = term_name(phase.term)
        if isinstance(phase.term, ParameterServer):
            reason = "each member only has the gradient of its shard"
            alternative = "allreduce"
        elif isinstance(phase.term, OneBit):
            reason = "it exchanges Adam's momentum, not gradients"
            alternative = "sign"
        else:
            reason = (
                "it sends the accumulated gradients of many steps at once, which "
                "clipping would mostly discard"
            )
            alternative = "int8"
        yield Finding(
            "D140",
            f"`clip` cannot be combined with `{name}` over `{phase.axis}`: {reason}",
            ("train", "clip"),
            expected=f"`{alternative}` over `{phase.axis}`",
            help=f"remove `clip`, or use `{alternative}`",
            labels=((phase.path, f"`{name}` here"),),
        )


def check_server_optimizer(scheme: Scheme) -> Iterator[Finding]:
    """Requires an elementwise, unmasked optimizer with a parameter server.

    Each server shard is a slice of the flattened parameters, without names or shapes.
    """
    call = scheme.train.optimizer
    reason = NOT_ELEMENTWISE.get(call.name)
    if reason is None and "mask" in dict(call.arguments):
        reason = "its `mask` selects parameters by name"
    for phase, _ in iter_phases(scheme, ParameterServer):
        if reason:
            yield Finding(
                "D080",
                f"`{call.name}` cannot be combined with `parameter_server` over "
                f"`{phase.axis}`: each owner updates its own shard of the parameters, "
                f"but {reason}",
                ("train", "optimizer"),
                expected="an elementwise optimizer, such as `adamw`",
                help="use another optimizer, or `allreduce`",
                labels=((phase.path, f"`{phase.axis}` has a server here"),),
            )


def check_doubled_momentum(scheme: Scheme) -> Iterator[Finding]:
    """Warns if both Deep Gradient Compression and the optimizer apply momentum."""
    call = scheme.train.optimizer
    signature = find_signature(call.name, OPTIMIZERS)
    parameter = signature.find_parameter("momentum") if signature else None
    # Optimizers like SGD have an explicit `momentum` argument. Others, like Adam, are
    # assumed to have momentum unless they are listed as exceptions.
    has_momentum = signature is not None and call.name not in WITHOUT_MOMENTUM
    if parameter:
        has_momentum = bool(dict(call.arguments).get("momentum", parameter.default))
    for phase, dgc in iter_phases(scheme, Dgc):
        if has_momentum and dgc.momentum > 0:
            yield Finding(
                "D069",
                f"`dgc` over `{phase.axis}` has `momentum = {dgc.momentum}`, but "
                f"`{call.name}` also uses momentum: it would be applied twice",
                phase.path,
                expected="an optimizer without momentum, such as `sgd(lr = 0.1)`",
                help="disable momentum in either `dgc` or the optimizer",
                labels=((("train", "optimizer"), "also uses momentum"),),
                severity="warning",
            )
