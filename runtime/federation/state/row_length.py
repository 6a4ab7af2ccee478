"""Lets a multi-site run resume with another sequence length (`context`).

That setting shapes the batches, so the sites describe their data again. No weight
depends on it, except for a table of learned positions.
"""

from dataclasses import replace
from typing import Any

from diamond.dsl.vocabulary import Chats, Scheme, Text, Transformer
from diamond.runtime.failures import SetupError


def copy_context(old: Scheme, new: Scheme, way_out: str) -> Scheme:
    """Returns the `old` scheme with each `context` of the `new`, if both have one.

    Raises:
        SetupError: If that would change the number of learned positions.
    """
    before, now = old.model, new.model
    if not (isinstance(before, Transformer) and isinstance(now, Transformer)):
        return old
    if not isinstance(old.data, Text | Chats):
        return old
    if before.positions == now.positions == "learned" and before.context != now.context:
        count = before.max_positions or before.context
        if count != (now.max_positions or now.context):
            advice = f"add `max_positions = {count}` to the model"
            if now.context > count:
                advice = f"keep `context` at {count} or below"
            raise SetupError(
                f"the model has learned {count:,} positions, and this `context` would "
                f"give it another number: {advice}, or {way_out}"
            )
        before = replace(before, max_positions=now.max_positions)
    old = replace(old, model=replace(before, context=now.context))
    if isinstance(old.data, Chats) and isinstance(new.data, Chats):
        return replace(old, data=replace(old.data, context=new.data.context))
    return old


def resize_rows(summary: dict[str, Any], scheme: Scheme) -> dict[str, Any]:
    """Returns a site's description of its data with the rows that `scheme` has.

    With that, the coordinator can judge a change before it asks any site. The counts
    are still those of the former rows.
    """
    model, data = scheme.model, scheme.data
    if not (isinstance(model, Transformer) and isinstance(data, Text | Chats)):
        return summary
    length = (isinstance(data, Chats) and data.context) or model.context
    layouts = summary["shapes"].items()
    shapes = {name: [dtype, [shape[0], length]] for name, (dtype, shape) in layouts}
    return summary | {"shapes": shapes}
