"""Legality rules for streaming synchronization and for references to tensors.

Local SGD is *streaming* if it syncs groups of layers (`fragments`) at staggered steps,
applies each mean after a `delay`, or only partially `merge`s it, as in Streaming DiLoCo
(Douillard et al., 2025). The replicas are then never exactly equal.

`check_tensors` is called once the model is built, and the others are run by
`rules.check_legality`.
"""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.arguments import max_delay
from diamond.dsl.legality.finding import (
    RUN_LENGTH_LABEL,
    Finding,
    PathLabel,
    format_names,
)
from diamond.dsl.legality.models import get_layer_name
from diamond.dsl.legality.timeline import (
    SYNC_CLAUSES,
    ClausePhase,
    iter_phases,
    iter_segments,
    iter_zero_codecs,
)
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.models import ConvNet, Mlp, Model, ResNet
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import is_loose, is_streaming

# Bounds the linear search for a fragment count to suggest.
MAX_SUGGESTED_FRAGMENTS = 1000
MAX_LAYERS_SHOWN = 8


def check_fragment_counts(scheme: Scheme) -> Iterator[Finding]:
    """Requires a built-in model to have at least as many layers as fragments."""
    if scheme.model is not None:
        layers = count_layers(scheme.model)
        caption = f"{layers.total} layers: {layers.description}"
        label = (("model", layers.depth_argument), caption)
        advice = f", or raise `{layers.depth_argument}` of `model`"
        yield from _check_fragments_fit(scheme, layers.total, advice, label)


def _check_fragments_fit(
    scheme: Scheme, num_layers: int, advice: str, *labels: PathLabel
) -> Iterator[Finding]:
    """Yields a finding for each rule with more fragments than the model has layers."""
    for phase, rule in iter_phases(scheme, Local):
        if rule.fragments <= num_layers:
            continue
        # Suggest the largest count that fits the model and divides the period.
        counts = range(min(num_layers, rule.every, MAX_SUGGESTED_FRAGMENTS), 0, -1)
        suggestion = next(count for count in counts if rule.every % count == 0)
        yield Finding(
            "D087",
            f"`fragments = {rule.fragments}` over `{phase.axis}`, but the model has "
            f"only {format_count(num_layers, 'layer')}",
            (*phase.path, "fragments"),
            expected=f"at most {num_layers}",
            help=f"write `fragments = {suggestion}`{advice}",
            labels=labels,
        )


def check_last_fragments(scheme: Scheme) -> Iterator[Finding]:
    """Warns unless the run ends at a step that applies a fragment's mean.

    Fragment p of P (counting from 1) is sent after p/P of each period and applied
    `delay` steps later.
    """
    steps = scheme.train.steps
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        phase = segment.rule
        rule = phase.term
        if not (isinstance(rule, Local) and is_streaming(rule)):
            continue
        if not segment.outlasts(steps):
            continue
        if rule.every % rule.fragments or rule.delay > max_delay(rule):
            continue  # Reported by `check_arguments`.
        interval = rule.every // rule.fragments
        remaining = steps - phase.start
        if remaining < rule.every + rule.delay:
            yield _warn_never_averaged(phase, rule, remaining)
        # `check_merge` already warns about `merge = 1`.
        elif (remaining - rule.delay) % interval and rule.merge < 1:
            yield _warn_unaligned_end(phase, rule, steps)


def _warn_never_averaged(phase: ClausePhase, rule: Local, remaining: int) -> Finding:
    """Warns that `remaining` steps are too few to apply every fragment once."""
    interval = rule.every // rule.fragments
    num_applied = (remaining - rule.delay) // interval
    if num_applied > 0:
        event = (
            f"{rule.fragments - num_applied} of {rule.fragments} fragments of the "
            f"model are never averaged over `{phase.axis}`: the first exchange of the "
            "last one"
        )
        apply_step = rule.every + rule.delay
    else:
        event = (
            f"the replicas over `{phase.axis}` are never averaged: the first exchange"
        )
        apply_step = interval + rule.delay
    return Finding(
        "D062",
        f"{event} is applied {apply_step} steps after `local` begins, but only "
        f"{remaining} are left",
        (*phase.path, "every"),
        expected=f"`steps` of `train` at least {phase.start + rule.every + rule.delay}",
        help="raise `steps` of `train`, or lower `every`",
        labels=(RUN_LENGTH_LABEL,),
        severity="warning",
    )


def _warn_unaligned_end(phase: ClausePhase, rule: Local, steps: int) -> Finding:
    """Warns that a run of `steps` steps ends between the arrivals of two means."""
    interval = rule.every // rule.fragments
    num_sent, steps_since_send = divmod(steps - phase.start, interval)
    aligned_steps = steps - steps_since_send + rule.delay
    if steps_since_send < rule.delay:
        # The last mean is still in flight, so align with the one before it.
        aligned_steps -= interval
        fragment = f"fragment {(num_sent - 1) % rule.fragments + 1} of {rule.fragments}"
        subject = fragment if rule.fragments > 1 else "it"
        message = (
            f"the last exchange over `{phase.axis}` is lost: {subject} is sent at step "
            f"{steps - steps_since_send - 1} and would be applied {rule.delay} steps "
            f"later, but the run ends after step {steps - 1}"
        )
    else:
        message = (
            f"the last {steps - aligned_steps} of {steps} steps have no exchange over "
            f"`{phase.axis}`: the replicas differ at the end in all fragments, and "
            "evaluation uses their average"
        )
    unit = "fragment" if rule.fragments > 1 else "exchange"
    timing = f"one {unit} every {interval} steps"
    if rule.delay:
        timing += f", applied {rule.delay} steps later"
    return Finding(
        "D063",
        message,
        ("train", "steps"),
        expected=f"`steps = {aligned_steps}` or `steps = {aligned_steps + interval}`",
        labels=(((*phase.path, "every"), timing),),
        severity="warning",
    )


def check_streaming_conflicts(scheme: Scheme) -> Iterator[Finding]:
    """Rejects settings that need equal replicas while an axis is streaming.

    These are averaging or resetting the optimizer state, and any second *loose* axis,
    meaning one whose replicas may also diverge.
    """
    loose = [s for s in iter_segments(scheme, *SYNC_CLAUSES) if is_loose(*s.terms)]
    for segment in loose:
        phase = segment.rule
        rule = phase.term
        if not (isinstance(rule, Local) and is_streaming(rule)):
            continue
        # Point at the first argument that enables streaming.
        defaults = {"fragments": 1, "delay": 0, "merge": 0.0}
        changed = [name for name in defaults if getattr(rule, name) != defaults[name]]
        path = (*phase.path, changed[0])
        if rule.state != "keep":
            yield Finding(
                "D058",
                f"`state = {rule.state}` of `local` over `{phase.axis}` cannot be "
                "combined with `fragments`, `delay` or `merge`: with these, the "
                "replicas are never equal",
                (*phase.path, "state"),
                expected="`keep`, the default",
                help="remove `state`, or remove `fragments`, `delay` and `merge`",
                labels=((path, "streaming here"),),
            )
        other = next((other for other in loose if other.axis != phase.axis), None)
        if other is not None:
            yield Finding(
                "D083",
                f"`{phase.axis}` exchanges the model in fragments or with a delay, so "
                f"its replicas are never equal, but `{other.axis}`, which is "
                f"`{other.mode}`, needs equal replicas at its exchanges",
                path,
                expected="no other loose axis",
                help=f"remove `fragments`, `delay` and `merge`, or make `{other.axis}` "
                "synchronous",
                labels=((other.mode_path, f"`{other.axis}` is `{other.mode}` here"),),
            )


class LayerCount(NamedTuple):
    """The layers of a built-in model, which are the units that fragments consist of.

    Attributes:
        depth_argument: Model argument to raise for more layers.
        total: Number of layers.
        description: Breakdown of `total`, for error messages.
    """

    depth_argument: str
    total: int
    description: str


def count_layers(model: Model) -> LayerCount:
    """Counts the layers of a built-in model without building it.

    The count must match the number of distinct `get_layer_name`s of its parameters.

    Example:
        >>> count_layers(Mlp(layers=3)).total
        4
    """
    if isinstance(model, Mlp):
        if model.norm != "none":
            text = f"{model.layers} hidden layers, their norms and the head"
            return LayerCount("layers", 2 * model.layers + 1, text)
        text = f"{model.layers} hidden layers and the head"
        return LayerCount("layers", model.layers + 1, text)
    if isinstance(model, ConvNet):
        if model.norm != "none":
            text = f"{model.stages} stages, their norms, the dense layer and the head"
            return LayerCount("stages", 2 * model.stages + 2, text)
        text = f"{model.stages} stages, the dense layer and the head"
        return LayerCount("stages", model.stages + 2, text)
    if isinstance(model, ResNet):
        blocks = model.stages * model.blocks
        text = f"{blocks} blocks, the first layer and the head"
        return LayerCount("blocks", blocks + 2, text)
    assert not isinstance(model, PluginModel)
    if model.positions == "learned":
        text = f"{model.layers} blocks, embedding, positions, norm and head"
        return LayerCount("layers", model.layers + 4, text)
    text = f"{model.layers} blocks, embedding, norm and head"
    return LayerCount("layers", model.layers + 3, text)


def check_tensors(scheme: Scheme, paths: Sequence[str]) -> Iterator[Finding]:
    """Checks `fragments` and codec `exclude` patterns against a built model.

    Args:
        scheme: Scheme to check.
        paths: `/`-joined paths of all model parameters.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Int8, Replicas
        >>> site = Replicas("site", compression=Int8(exclude=("hed/*",)))
        >>> scheme = Scheme("a", mesh=(Axis("site", 2),), replicas=(site,))
        >>> [finding] = check_tensors(scheme, ["hidden/w", "head/w"])
        >>> finding.code, finding.path
        ('D088', ('replicas', 'site', 'compression', 'exclude', '0'))
    """
    layers = tuple(dict.fromkeys(map(get_layer_name, paths)))
    advice = f"; its layers are {format_names(layers, MAX_LAYERS_SHOWN)}"
    yield from _check_fragments_fit(scheme, len(layers), advice)
    phases = [phase for phase, _ in iter_phases(scheme, object)]
    phases += [codec for _, codec in iter_zero_codecs(scheme)]
    for phase in phases:
        for index, pattern in enumerate(getattr(phase.term, "exclude", ())):
            if not any(fnmatchcase(path, pattern) for path in paths):
                yield Finding(
                    "D088",
                    f"`exclude` of `{term_name(phase.term)}` over `{phase.axis}`: "
                    f'"{pattern}" matches no tensor of the model',
                    (*phase.path, "exclude", str(index)),
                    expected="a glob that matches tensor names, such as `*/bias` or "
                    "`head/*`",
                    help=f"names are {format_names(paths, similar_to=pattern)}",
                )
