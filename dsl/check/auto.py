"""Reports each `auto` setting as an error, and notes whether the planner can fill it.

A scheme with an `auto` never loads. The checker notes each one as a `Hole`, and
`dsl.holes` puts values in their place before it checks the file again.
"""

from diamond.dsl.check.context import Context, Hole, HoleKind, Invalid, Target
from diamond.dsl.check.messages import describe_allowed
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.vocabulary.base.arguments import Field

# The kind of a hole that the planner can fill, by the block that it is in and the path
# below any axis of it. An argument of the term at such a path is a "number".
KINDS: dict[tuple[str, ...], HoleKind] = {
    ("replicas", "consistency"): "consistency",
    ("replicas", "compression"): "compression",
    ("parallelism",): "strategy",
    ("parallelism", "compression"): "pipeline_compression",
    ("parallelism", "blocks"): "blocks",
    ("train", "remat"): "remat",
    ("train", "accumulate"): "accumulate",
}


def report_auto(span: Span, field: Field, target: Target, ctx: Context) -> Invalid:
    """Notes the hole at `span`, and reports that it has to be filled."""
    hole = _describe_hole(span, field, target)
    ctx.holes.append(hole)
    if hole.kind != "other":
        message = f"{target} is `auto`, and a run never guesses"
        help_text = "run `diamondc plan FILE` to choose it, or write a value"
        return ctx.report("D034", message, span, help=help_text)
    is_in_phase = hole.axis is not None and any(map(str.isdigit, target.path))
    what = (
        "within a schedule" if is_in_phase and field.spec.allows_auto else "this value"
    )
    can_omit = not field.is_required and target.path[-1] == target.name
    omit_hint = f", or omit `{target.name}` to use its default" if can_omit else ""
    if target.path[0] == "parallelism" and {"bits", "gradient_bits"} & {*target.path}:
        what = "this value"  # A number in its path counts cuts, and not phases.
        omit_hint = ", or leave all bits of a `pipeline` open with `compression = auto`"
    return ctx.report(
        "D034",
        f"{target} is `auto`, but the planner cannot choose {what}",
        span,
        expected=describe_allowed(field),
        help=f"write a value{omit_hint}",
    )


def _describe_hole(span: Span, field: Field, target: Target) -> Hole:
    path = target.path
    has_axis = path[0] in ("replicas", "parallelism")
    place = (path[0], *path[2:]) if has_axis else path
    kind: HoleKind = "other"
    if field.spec.allows_auto and place in KINDS:
        kind = KINDS[place]
    elif field.spec.allows_auto and field.is_numeric and place[:-1] in KINDS:
        # The codec of `zero` has the same path as that of `pipeline`, but is not open.
        is_codec_of_strategy = place[:-1] == ("parallelism", "compression")
        if not is_codec_of_strategy or target.owner == "rotated":
            kind = "number"
    return Hole(
        # `--set` has no words for the phases of a schedule or the items of a list.
        path=".".join(part for part in path if part.isidentifier()),
        kind=kind,
        axis=path[1] if has_axis else None,
        span=span,
    )
