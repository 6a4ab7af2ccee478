"""Finds the changes of the model that would make a run fit, or make it much faster.

The planner never makes such a change by itself, since another model reaches another
loss. It *offers* the change, and `plan --accept` takes it. An offer costs a further
search, so one is tried only if nothing fits, or if a network divides the model.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from diamond.compiler.cost.machine import crosses_hosts
from diamond.compiler.cost.money import RunCost
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Bottleneck, Lora, Pipeline, Scheme, Transformer
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.runtime.failures import DataError, InvalidSchemeError
from diamond.runtime.tools.autoconfig import bounds
from diamond.runtime.tools.autoconfig.candidates import Candidate
from diamond.runtime.tools.autoconfig.search import Search

# What each offer is, and what it costs. `replicas` leaves the model as it is.
DESCRIPTIONS = {
    "lora": "adapters, which train only a small update of a frozen model",
    "nf4": "adapters on a base in four bits, whose rounding raises the loss",
    "bottleneck": "gated bottlenecks, which make it another model, with an unknown "
    "cost in steps",
    "replicas": "a whole replica at each site, in place of a part of the model",
}
_CONDITIONS = {
    "lora": "a pretrained model that has no `adapt` yet",
    "nf4": "a pretrained model whose base is not yet in four bits",
    "bottleneck": "stages of a `transformer` without `pretrained` or `boundary`",
}
# A bottleneck is tried if a step waits for its link for this share of the time, and
# offered if it saves as much. That is about what it has cost tiny models in steps.
LEAST_GAIN = 0.1
# Gated bottlenecks were measured at an eighth of the model's width.
NARROWING = 8
# A weight takes 4.5 bits. Embeddings and activations add at least half a bit to that.
NF4_BYTES = 5 / 8
# Under these offers, the mildest first, a frozen weight takes at least so many bytes.
_LEAST_BYTES = {"lora": 2.0, "nf4": 0.5}


class Offer(NamedTuple):
    """A change, and the best candidate after it.

    Attributes:
        name: A key of `DESCRIPTIONS`.
        layout: Overrides that it needs besides those of `list_changes`.
        candidate: The best candidate, which fits.
        run: The best way to run that.
        command: The command that takes the offer, which the caller fills in.
    """

    name: str
    layout: tuple[str, ...]
    candidate: Candidate
    run: RunCost
    command: str = ""


def list_changes(scheme: Scheme) -> dict[str, str]:
    """Returns the override for each change that a scheme's model allows, by name."""
    model, adapt = scheme.model, scheme.train.adapt
    changes = {}
    if adapt or scheme.train.pretrained or get_folder(model):
        if adapt is None:
            adapt = Lora(rank=16)
            changes["lora"] = f"train.adapt={format_term(adapt)}"
        if adapt.base not in ("nf4", "mxfp4"):
            changes["nf4"] = f"train.adapt={format_term(replace(adapt, base='nf4'))}"
    elif isinstance(model, Transformer) and not model.boundary and scheme.mesh:
        # Where the strategy is still open, the stages would be the outermost members.
        stages = [
            (x.size, y.blocks) for x, y in iter_active_strategies(scheme, Pipeline)
        ]
        count, blocks = stages[0] if stages else (scheme.mesh[0].size, ())
        every = math.ceil(model.layers / count)
        if every * (count - 1) >= model.layers:  # The last stage would get no block.
            every -= 1
        if 1 < count <= model.layers:
            width = math.ceil(model.width / NARROWING)
            boundary = Bottleneck(width, math.gcd(*blocks[:-1]) or every, gated=True)
            changes["bottleneck"] = f"model.boundary={format_term(boundary)}"
    return changes


def get_change(scheme: Scheme, name: str) -> str:
    """Returns the override of an accepted change, or raises `InvalidSchemeError`."""
    if change := list_changes(scheme).get(name):
        return change
    raise InvalidSchemeError(
        f"--accept {name} needs {_CONDITIONS[name]}: plan without that option"
    )


def find_offer(
    search: Search,
    best: Candidate,
    changes: dict[str, str],
    search_with: Callable[[Sequence[str]], Search],
) -> Offer | None:
    """Returns the mildest change that helps, if any does.

    Args:
        search: The search of the file as it is.
        best: Its choice, or what comes closest to fitting.
        changes: What `list_changes` gives for the file.
        search_with: Searches the same file with further overrides.
    """
    for name, layout in _iter_attempts(search, best, changes):
        change = [changes[name]] if name in changes else []
        try:
            other = search_with([*change, *layout])
        except SchemeError, InvalidSchemeError, DataError:
            continue  # Another setting of the file rules the change out.
        [candidate] = other.choose(other.list_candidates())
        run = other.get_run(candidate)
        gains = run.seconds < (1 - LEAST_GAIN) * search.get_run(best).seconds
        # Even slower replicas are worth knowing of, since they outlast a lost site.
        if other.fits(candidate) and (gains or name != "bottleneck"):
            return Offer(name, layout, candidate, run)
    return None


def _iter_attempts(
    search: Search, best: Candidate, changes: dict[str, str]
) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yields the `name` and the `layout` of each offer that is worth a search."""
    if not search.fits(best):
        for name, size in _LEAST_BYTES.items():
            if name in changes and bounds.may_hold_weights(search.pricer, best, size):
                yield name, ()
        return
    step = search.get_run(best).step
    pipelines = iter_active_strategies(best.scheme, Pipeline)
    waiting = sum(step.exposed.get(axis.name, 0) for axis, _ in pipelines)
    if "bottleneck" in changes and waiting > LEAST_GAIN * step.seconds:
        yield "bottleneck", ()
    if not best.scheme.train.adapt or not best.plan.axes:
        return
    axis = best.plan.axes[0]
    # Without a `device`, this is the memory of the smallest, which a replica must fit.
    usable = search.pricer.count_usable_bytes(best._replace(device=None))
    room = usable * best.plan.num_devices / axis.size
    if not crosses_hosts(axis) or axis.size == 1 or axis.holds_replicas:
        return
    layout = [
        f"parallelism.{axis.name}=replicas",
        *(f"replicas.{axis.name}.{x}=auto" for x in ("consistency", "compression")),
        "train.accumulate=auto",
    ]
    if lacking := -best.plan.batch % axis.size:
        layout.append(f"data.batch={best.plan.batch + lacking}")
    # Gradients and the optimizer's state often decide, and a search takes minutes.
    state = bounds.count_least_bytes(replace(best.scheme, parallelism=()), best)
    if max(state, sum(bounds.count_parameter_bytes(best))) < room:
        yield "replicas", tuple(layout)
    if "nf4" in changes and NF4_BYTES * best.num_parameters < room:
        yield "nf4", tuple(layout)
