"""Rules about streaming, and about a model's tensors, which need the built model."""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.consistency import max_delay
from diamond.dsl.legality.finding import Finding, PartLabel, format_names
from diamond.dsl.legality.models import count_layers, get_layer_name
from diamond.dsl.legality.phases import SYNC_CLAUSES
from diamond.dsl.legality.timeline import (
    iter_phases,
    iter_segments,
    iter_zero_codecs,
)
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import is_streaming

# Limits the search for long periods.
MAX_SUGGESTED_FRAGMENTS = 1000
MAX_LAYERS_SHOWN = 8


def check_fragment_counts(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a built-in model has a layer for each of its fragments."""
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
        counts = range(min(num_layers, rule.every, MAX_SUGGESTED_FRAGMENTS), 0, -1)
        fitting = next(count for count in counts if rule.every % count == 0)
        yield Finding(
            "D087",
            f"`fragments = {rule.fragments}` over `{phase.axis}`, but the model has "
            f"{format_count(num_layers, 'layer')} to split it at",
            (*phase.path, "fragments"),
            expected=f"at most {num_layers}",
            help=f"write `fragments = {fitting}`{advice}",
            labels=labels,
        )


def check_last_fragments(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the last streamed fragment is merged at the run's last step.

    Fragment p of P is sent p/P of the period after the phase begins, and merged `delay`
    steps later.
    """
    steps = scheme.train.steps
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        phase = segment.phases[1]
        rule, axis, remaining = phase.term, phase.axis, steps - phase.start
        is_over = segment.stop is not None and segment.stop <= steps
        if not isinstance(rule, Local) or not is_streaming(rule):
            continue
        if is_over or segment.start >= steps:
            continue
        if rule.every % rule.fragments or rule.delay > max_delay(rule):
            continue  # `check_arguments` reports it
        interval = rule.every // rule.fragments
        if remaining < rule.every + rule.delay:
            num_merged = max(0, (remaining - rule.delay) // interval)
            event = f"the copies over `{axis}` are never averaged: the first exchange"
            if num_merged:
                missing = f"{rule.fragments - num_merged} of {rule.fragments} fragments"
                event = f"{missing} of the model are never averaged over `{axis}`: "
                event += "the first exchange of the last one"
            lands = (rule.every if num_merged else interval) + rule.delay
            needed = phase.start + rule.every + rule.delay
            yield Finding(
                "D062",
                f"{event} is applied {lands} steps after `local` begins, but only "
                f"{remaining} are left",
                (*phase.path, "every"),
                expected=f"`steps` of `train` at least {needed}",
                help="raise `steps` of `train`, or lower `every`",
                labels=((("train", "steps"), "the run's length"),),
                severity="warning",
            )
        elif remaining % interval != rule.delay % interval and rule.merge < 1:
            since_sending = remaining % interval
            fitting = steps - since_sending + rule.delay
            message = (
                f"the last {since_sending - rule.delay} of {steps} steps have no "
                f"exchange over `{axis}`: the copies differ at the end in all "
                "fragments, and evaluation uses their average"
            )
            if since_sending < rule.delay:
                fitting -= interval
                number = (remaining // interval - 1) % rule.fragments + 1
                sent = f"fragment {number} of {rule.fragments}"
                message = (
                    f"the last exchange over `{axis}` is lost: "
                    f"{sent if rule.fragments > 1 else 'it'} is sent at step "
                    f"{steps - since_sending - 1} and would be applied {rule.delay} "
                    f"steps later, but the run ends after step {steps - 1}"
                )
            rhythm = f"one exchange every {interval} steps"
            if rule.fragments > 1:
                rhythm = f"one fragment every {interval} steps"
            if rule.delay:
                rhythm += f", applied {rule.delay} steps later"
            yield Finding(
                "D063",
                message,
                ("train", "steps"),
                expected=f"`steps = {fitting}` or `steps = {fitting + interval}`",
                labels=(((*phase.path, "every"), rhythm),),
                severity="warning",
            )


def check_tensors(scheme: Scheme, paths: Sequence[str]) -> Iterator[Finding]:
    """Checks a scheme against the paths of its model's tensors.

    These rules cannot run with the others, since a user's model must be built before
    its tensors are known.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> from diamond.dsl.vocabulary import Int8
        >>> from diamond.dsl.vocabulary import Replicas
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
