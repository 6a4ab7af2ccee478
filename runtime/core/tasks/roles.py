"""Completes the table of what each array of a model is, and says what is in it.

A layer's declared names count first. A trace of the loss tells the roles of all other
arrays of a user's model, unless a stored run has its own. `groups` have the last word.
"""

import contextlib
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, cast, get_args

import jax
from flax.nnx.traversals import flatten_mapping

from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan.roles import ArrayRole, Kind, Roles, format_path, list_dims
from diamond.compiler.step.task import BatchShapes, resize_batch, trace_init
from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary import Pipeline, Scheme, SeparateModels
from diamond.dsl.vocabulary.queries.groups import is_last_layer, selects
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.core.data.rules import KeptRoles
from diamond.runtime.core.models import FunctionalModule
from diamond.runtime.core.models.modes import note_doubt
from diamond.runtime.core.models.roles.graph import Graph, Node
from diamond.runtime.core.models.roles.parameters import Use, find_uses
from diamond.runtime.core.models.roles.state import find_combinations, is_kept
from diamond.runtime.core.tasks.objective import Objective, trace_objective

_COMBINATIONS = {
    "mean": "averaged",
    "equal": "the same on all devices",
    "increments": "whose increments are added up",
    "sum": "added up",
    "max": "the largest of all devices",
    "min": "the smallest of all devices",
    "gradient": "replaced by the largest gradient",
    "unknown": "with no known rule",
}


def find_roles(
    model: FunctionalModule,
    objective: Objective,
    shapes: BatchShapes | None,
    train: Train,
    kept: KeptRoles,
) -> tuple[Roles, dict[str, Use]]:
    """Returns the roles of a user's model, and any uses that its trace has shown."""
    roles = model.roles
    uses: dict[str, Use] = {}
    if kept.guess:  # No stored array depends on the role of a variable.
        roles = kept.guess(roles, list_dims(model.dims))
    guessed = {
        path
        for path, role in roles.items()
        if role.source == "guessed" and (role.kind == "state" or not kept.guess)
    }
    if shapes is not None and guessed:
        found, uses = _read_trace(model, objective, shapes, guessed)
        roles = {**roles, **found, **_decode_roles(kept.stored, model, uses)}
    if train.precision == "bf16":
        roles = {
            path: replace(role, is_exact=role.kind in ("buffer", "state"))
            for path, role in roles.items()
        }
    roles = apply_groups(model._replace(roles=roles), train)
    if train.adapt:
        note_unknown(roles, uses, "`lora` cannot adapt")
    return roles, uses


def _read_trace(
    model: FunctionalModule,
    objective: Objective,
    shapes: BatchShapes,
    guessed: set[str],
) -> tuple[Roles, dict[str, Use]]:
    """Returns the roles that a trace shows for some arrays, and their uses."""
    variables = trace_init(model.variables.init) if model.variables else {}
    paths = [format_path(keys) for keys, _ in jax.tree.leaves_with_path(variables)]

    def trace(factor: int) -> tuple[Graph, dict[str, Node], int]:
        batch = resize_batch(shapes, 1, factor)
        traced = trace_objective(model, objective, batch, variables)
        graph = Graph(traced.jaxpr, traced.data[len(paths) :])
        inputs = {"/".join(keys): x for keys, x in traced.params.items()}
        inputs |= zip(paths, traced.data, strict=False)
        nodes = {path: graph.inputs[x] for path, x in inputs.items() if path in guessed}
        return graph, nodes, traced.result.num_leaves - len(paths)

    try:
        graph, inputs, num_losses = trace(1)
    except Exception:  # The checks of the user's code say what is wrong with it.
        return {}, {}
    params = {path: node for path, node in inputs.items() if path not in paths}
    uses = find_uses(graph, params, graph.outputs[:num_losses])
    found = {path: use.role for path, use in uses.items()}
    dims = list_dims(model.dims)
    for path, role in found.items():
        # An annotation may have named the outputs of a head `vocab`.
        is_named = is_last_layer(path) or "vocab" in dims.get(path, ())
        if role.kind == "matrix" and is_named:
            found[path] = replace(role, kind="head")
    written = {}
    for place, path in enumerate(paths, num_losses):
        if path in inputs and is_kept(inputs[path], graph.outputs[place]):
            found[path] = ArrayRole("buffer")
        elif path in inputs:
            written[inputs[path]] = place
    doubled = None
    # A model may be written for one size of batch.
    with contextlib.suppress(Exception):
        doubled = trace(2)[0] if written else None
    rules = find_combinations(graph, doubled, written)
    for path, node in inputs.items():
        if node in rules:
            found[path] = ArrayRole("state", combination=rules[node])
    return found, uses


def apply_groups(model: FunctionalModule, train: Train) -> Roles:
    """Returns a model's roles with the `treat_as` and the `precision` of `groups`."""
    roles = dict(model.roles)
    params = flatten_mapping(trace_init(model.init), sep="/") if train.groups else {}
    for path, x in params.items():
        role = old = roles[path]
        own = (group for group in train.groups if selects(group, path))
        if kind := next((group.treat_as for group in own if group.treat_as), None):
            role = _correct(role, cast(Kind, kind), x.ndim)
        own = (group for group in train.groups if selects(group, path, role.kind))
        default = "fp32" if role.kind == "buffer" else "bf16"
        precision = next((group.precision for group in own if group.precision), default)
        role = replace(role, is_exact=(precision, train.precision) == ("fp32", "bf16"))
        roles[path] = old if role == old else replace(role, source="found")
    return roles


def _correct(role: ArrayRole, kind: Kind, rank: int) -> ArrayRole:
    """Returns a role of another kind. A pattern's biases do not become matrices."""
    dims = tuple(sorted((*role.inputs, *role.outputs))) or tuple(range(rank))
    if kind in ("vector", "buffer"):
        return replace(role, kind=kind, inputs=(), outputs=dims)
    if role.has_matrices and (kind != "matrix" or len(dims) == 2):
        return replace(role, kind=kind)
    if len(dims) < 2:
        return role
    return replace(role, kind=kind, inputs=dims[-2:-1], outputs=dims[-1:])


def note_unknown(roles: Roles, paths: Collection[str], what: str) -> None:
    """Warns of those among some parameters whose role is not known."""
    unknown = [x for x in paths if x in roles and roles[x].kind == "unknown"]
    if unknown := [path for path in unknown if roles[path].source == "found"]:
        note_doubt(
            f"{what} {format_names(unknown)}, since the trace does not show which dims "
            "a product sums over: if the last two are inputs and outputs, say so with "
            "`group(paths = [...], treat_as = matrix)`, or else write `vector` there"
        )


def check_state(scheme: Scheme, roles: Roles) -> None:
    """Notes a hazard for state that the scheme's devices cannot combine.

    Raises:
        ValueError: If the scheme's step cannot pass on the scales of Flax's fp8.
    """

    def select(*rules: str) -> str:
        paths = [path for path, role in roles.items() if role.combination in rules]
        return format_names(paths) if paths else ""

    axes = [x for x in make_mesh_axes(scheme) if x.splits_batch and x.size > 1]
    axes = [x for x in axes if not isinstance(x.strategy, SeparateModels)]
    if axes and (names := select("unknown")):
        note_hazard(
            "split_state",
            f"the model writes {names} from the examples of one device, in a way that "
            "is no mean, sum, maximum or minimum, so the result would depend on the "
            "mesh: store only such totals and means, or compute it from what "
            "`diamond.gather_batch` returns",
        )
    loose = [axis.name for axis in axes if axis.is_loose]
    if loose and (names := select("increments", "sum", "max", "min")):
        note_hazard(
            "split_state",
            f"the model keeps a count or an extreme in {names}, but the replicas over "
            f"`{loose[0]}` exchange only means, so the result would have that of one "
            "replica's examples: log it as a metric of the loss instead",
        )
    is_cut = any(iter_active_strategies(scheme, Pipeline))
    if (is_cut or scheme.train.offload == "parameters") and (
        names := select("gradient")
    ):
        raise ValueError(
            f"Flax's layers in fp8 need the gradient of {names}, which a `pipeline` or "
            f"`offload = parameters` does not compute{NOT_BUILT}: use plain layers, "
            "and `products = fp8` in `train`"
        )


def describe_roles(model: FunctionalModule, of_muon: Collection[str]) -> str:
    """Returns the section of `explain` that lists the arrays by their role."""
    rows: dict[str, dict[str, None]] = {}
    updates: dict[str, dict[str, None]] = {"Muon": {}, "Adam": {}}
    for path, role in model.roles.items():
        # Blocks are alike, so each of their arrays is listed once.
        name = "/".join("*" if key.isdecimal() else key for key in path.split("/"))
        if not role.is_stacked:
            rows.setdefault(_describe_role(role), {})[name] = None
        if path in of_muon and role.kind != "buffer":
            updates["Muon" if role.kind == "matrix" else "Adam"][name] = None
    kinds = get_args(Kind.__value__)
    titles = sorted(rows, key=lambda title: (kinds.index(title.split(",")[0]), title))
    lines = ["roles of arrays", *(f"  {x}: {', '.join(rows[x])}" for x in titles)]
    if of_muon:
        lines += ["", "updates of `muon`"]
        lines += [f"  {x}: {', '.join(own) or 'none'}" for x, own in updates.items()]
    return "\n".join(lines)


def _describe_role(role: ArrayRole) -> str:
    parts: list[str] = [role.kind]
    if role.has_matrices:
        parts.append(f"from dims {[*role.inputs]} to {[*role.outputs]}")
    if role.combination:
        parts.append(_COMBINATIONS[role.combination])
    return ", ".join(parts + ["not rounded"] * role.is_exact)


def encode_roles(roles: Roles) -> dict[str, Any]:
    """Returns what a checkpoint stores of the roles on which its state may depend."""
    return {
        path: [role.kind, [*role.inputs], [*role.outputs]]
        for path, role in roles.items()
        # Whether an array gets a gradient follows the code, which a user may edit.
        if role.kind not in ("state", "buffer", "unused") and not role.is_stacked
    }


def _decode_roles(
    stored: Mapping[str, Any], model: FunctionalModule, paths: Collection[str]
) -> Roles:
    """Inverts `encode_roles` for some parameters, and skips what does not fit them."""
    roles, params = {}, flatten_mapping(trace_init(model.init), sep="/")
    for path in paths:
        match stored.get(path):
            case [kind, [*inputs], [*outputs]] if kind in get_args(Kind.__value__):
                dims = [x for x in range(params[path].ndim) if x in inputs + outputs]
                if len(dims) == len(inputs + outputs):
                    roles[path] = ArrayRole(kind, tuple(inputs), tuple(outputs))
    return roles
