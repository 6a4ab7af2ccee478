"""Lets an imported language model read several documents in one row of tokens.

`transformers` stops attention wherever the positions that it is given start again at 0.
So the graph computes those positions from its input, in which a negative number ends a
document. That covers packed conversations, which end with -1, and padding. A text's
documents end with a token that only a run knows, so the graph also compares its input
with a placeholder, which `set_separator` replaces with that token. Linear attention has
no positions, and gets the number of each token's document instead.

Some models carry a state from token to token, as Mamba does, or ignore the positions.
The import therefore tests each model, and one that fails keeps a graph without packing.
The test takes a whole row, but only the first block of each kind.
"""

import functools
import operator
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.graphs.graph import (
    GraphModel,
    Node,
    Ref,
)

NO_SEPARATOR = -1
# In a packed row, a document's logits may differ from those that it has alone by this
# fraction of the largest logit.
TOLERANCE = 1e-4


def add_packing(model: Any, feed: Any, log: LogFn) -> Any:
    """Returns a language model's `Feed` for packed rows, or else `feed` as it is."""
    import torch

    from diamond.runtime.extensions.external_models.graphs.torch_delta_rule import (
        replace_delta_rule,
    )

    entry, _, x, data = feed

    def call(x: Any) -> Any:
        ends = ((x < 0) | (x == NO_SEPARATOR)).long()
        # A separator belongs to the document that it ends.
        documents = ends.cumsum(1) - ends
        starts = (documents[:, None, :] < documents[:, :, None]).sum(2)
        positions = torch.arange(x.shape[1]) - starts
        with replace_delta_rule(model) as has_linear_attention:
            options = {"seq_idx": documents} if has_linear_attention else {}
            ids = x.clamp(min=0)
            return model(ids, position_ids=positions, use_cache=False, **options).logits

    # The first example gets two documents. The second of them starts at an odd place,
    # which reveals a model that groups its tokens by their places in the row.
    packed, start = x.copy(), x.shape[1] // 3 | 1
    packed[0, start - 1] = -1
    with torch.no_grad():
        if _separates(model, call, torch.tensor(packed[:1]), start):
            return {"text": entry["text"] | {"packs": True}}, call, packed, data
    warning = as_warning(
        f"`{type(model).__name__}` cannot keep the documents of a row apart, so each "
        "conversation will get a row of its own, and a `separator` will mask nothing"
    )
    log(warning)
    return feed


def _separates(model: Any, call: Callable[[Any], Any], row: Any, start: int) -> bool:
    """Returns whether the document from `start` on has the logits that it has alone."""
    from diamond.runtime.extensions.external_models.graphs.torch_blocks import (
        skip_repeats,
    )

    def measure_errors(run: Callable[..., Any]) -> Any:
        alone = run(lambda: model(row[:, start:], use_cache=False)).logits[0]
        return (run(call, row)[0, start:] - alone).abs().amax(1) / alone.abs().max()

    try:
        with skip_repeats(model, operator.call, empties=False) as run_distinct:
            errors = measure_errors(run_distinct)
    except Exception:  # A block may read its own index, or need one that was skipped.
        try:
            errors = measure_errors(operator.call)
        except Exception:  # A model without positions may refuse them in any way.
            return False
    # A state that leaks changes at least the first tokens, and a wrong position changes
    # most. Single later tokens may differ because a router was close to a tie.
    return bool(max(errors[:4].max(), np.median(errors)) <= TOLERANCE)


# JAX caches traces by the identity of a graph, so equal calls return the same object.
@functools.lru_cache(maxsize=2)
def set_separator(model: GraphModel, separator: int) -> GraphModel:
    """Returns a model whose graphs end a document at the token `separator` too."""
    placeholder = "eq.Scalar", {"x": Ref("input", 0), "other": NO_SEPARATOR}

    def fill(node: Node) -> Node:
        if node[:2] != placeholder:
            return node
        return node._replace(args={**node.args, "other": separator})

    graphs = {
        k: replace(x, nodes=[*map(fill, x.nodes)]) for k, x in model.graphs.items()
    }
    return replace(model, graphs=graphs)
