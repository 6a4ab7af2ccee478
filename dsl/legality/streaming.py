"""Legality rules for streaming synchronization and for references to tensors.

Local SGD is *streaming* if it syncs groups of layers (`fragments`) at staggered steps,
applies each mean after a `delay`, or only partially `merge`s it, as in Streaming DiLoCo
(Douillard et al., 2025). The replicas are then never exactly equal.

Each check yields one `Finding` (a diagnostic) per violation. `check_tensors` is called
once the model is built, and the others are run by `rules.check_legality`.
"""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.arguments import max_delay
from diamond.dsl.legality.finding import (
    RUN_LENGTH_LABEL,
    Finding,
    PartLabel,
    format_names,
)
from diamond.dsl.legality.models import get_layer_name
from diamond.dsl.legality.timeline import (
    SYNC_CLAUSES,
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
        name, num_layers, layers = count_layers(scheme.model)
        label = (("model", name), f"{num_layers} layers to split at: {layers}")
        yield from _check_fragments_fit(
            scheme, num_layers, f", or raise `{name}` of `model`", label
        )


def _check_fragments_fit(
    scheme: Scheme, num_layers: int, advice: str, *labels: PartLabel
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
            f"{format_count(num_layers, 'layer')} to split it at",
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
        rule, axis, remaining = phase.term, phase.axis, steps - phase.start
        if not (isinstance(rule, Local) and is_streaming(rule)):
            continue
        if not segment.outlasts(steps):
            continue
        if rule.every % rule.fragments or rule.delay > max_delay(rule):
            continue  # Reported by `check_arguments`.
        interval = rule.every // rule.fragments
        if remaining < rule.every + rule.delay:
            # The run ends before every fragment has been applied once.
            num_merged = max(0, (remaining - rule.delay) // interval)
            event = f"the copies over `{axis}` are never averaged: the first exchange"
            if num_merged:
                missing = f"{rule.fragments - num_merged} of {rule.fragments} fragments"
                event = f"{missing} of the model are never averaged over `{axis}`: "
                event += "the first exchange of the last one"
            apply_step = (rule.every if num_merged else interval) + rule.delay
            min_steps = phase.start + rule.every + rule.delay
            yield Finding(
                "D062",
                f"{event} is applied {apply_step} steps after `local` begins, but only "
                f"{remaining} are left",
                (*phase.path, "every"),
                expected=f"`steps` of `train` at least {min_steps}",
                help="raise `steps` of `train`, or lower `every`",
                labels=(RUN_LENGTH_LABEL,),
                severity="warning",
            )
        elif remaining % interval != rule.delay % interval and rule.merge < 1:
            # The run ends `elapsed` steps after the last send. `merge = 1` is excluded
            # because `check_merge` already warns about it.
            elapsed = remaining % interval
            aligned = steps - elapsed + rule.delay
            message = (
                f"the last {elapsed - rule.delay} of {steps} steps have no "
                f"exchange over `{axis}`: the copies differ at the end in all "
                "fragments, and evaluation uses their average"
            )
            if elapsed < rule.delay:
                # The last mean is still in flight when the run ends.
                aligned -= interval
                number = (remaining // interval - 1) % rule.fragments + 1
                fragment = f"fragment {number} of {rule.fragments}"
                message = (
                    f"the last exchange over `{axis}` is lost: "
                    f"{fragment if rule.fragments > 1 else 'it'} is sent at step "
                    f"{steps - elapsed - 1} and would be applied {rule.delay} "
                    f"steps later, but the run ends after step {steps - 1}"
                )
            unit = "fragment" if rule.fragments > 1 else "exchange"
            timing = f"one {unit} every {interval} steps"
            if rule.delay:
                timing += f", applied {rule.delay} steps later"
            yield Finding(
                "D063",
                message,
                ("train", "steps"),
                expected=f"`steps = {aligned}` or `steps = {aligned + interval}`",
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
        argument = next(n for n, d in defaults.items() if getattr(rule, n) != d)
        path = (*phase.path, argument)
        if rule.state != "keep":
            yield Finding(
                "D058",
                f"`state = {rule.state}` of `local` over `{phase.axis}` cannot be "
                "combined with `fragments`, `delay` or `merge`: then there is no step "
                "at which the copies are equal",
                (*phase.path, "state"),
                expected="`keep`, the default",
                help="leave `state` out, or leave `fragments`, `delay` and `merge` out",
                labels=((path, "streaming here"),),
            )
        other = next((other for other in loose if other.axis != phase.axis), None)
        if other is not None:
            yield Finding(
                "D083",
                f"`{phase.axis}` exchanges the model in fragments or with a delay, so "
                f"its copies are never equal, but `{other.axis}`, which is "
                f"`{other.mode}`, needs equal copies at its exchanges",
                path,
                expected="no other loose axis",
                help="leave `fragments`, `delay` and `merge` out, or make "
                f"`{other.axis}` synchronous",
                labels=((other.mode_path, f"`{other.axis}` is `{other.mode}` here"),),
            )


def count_layers(model: Model) -> tuple[str, int, str]:
    """Counts the layers of a built-in model without building it.

    The count must match the number of distinct `get_layer_name`s of its parameters.

    Returns:
        A tuple of the argument that controls the depth, the number of layers, and a
        description of the layers for error messages.

    Example:
        >>> count_layers(Mlp(layers=3))
        ('layers', 4, '3 hidden layers and the head')
    """
    if isinstance(model, Mlp):
        if model.norm != "none":
            layers = f"{model.layers} hidden layers, their norms and the head"
            return "layers", 2 * model.layers + 1, layers
        return "layers", model.layers + 1, f"{model.layers} hidden layers and the head"
    if isinstance(model, ConvNet):
        if model.norm != "none":
            layers = f"{model.stages} stages, their norms, the dense layer and the head"
            return "stages", 2 * model.stages + 2, layers
        layers = f"{model.stages} stages, the dense layer and the head"
        return "stages", model.stages + 2, layers
    if isinstance(model, ResNet):
        blocks = model.stages * model.blocks
        return "blocks", blocks + 2, f"{blocks} blocks, the first layer and the head"
    assert not isinstance(model, PluginModel)
    if model.positions == "learned":
        layers = f"{model.layers} blocks, embedding, places, norm and head"
        return "layers", model.layers + 4, layers
    layers = f"{model.layers} blocks, embedding, norm and head"
    return "layers", model.layers + 3, layers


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
                    expected="a pattern of tensors' names, such as `*/bias` or "
                    "`head/*`",
                    help=f"names are {format_names(paths, similar_to=pattern)}",
                )
