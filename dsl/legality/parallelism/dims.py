"""Legality rules for the logical dim names of tensor and expert parallelism.

A `tensor` mesh axis shards the parameter dims whose names are in `SHARDED_DIMS`, such
as `mlp`. In a user-defined model, names come from the first `shard` rule whose glob
matches the parameter's path, or otherwise from the module's annotations. Parameters
without names are replicated. If that leaves an axis nothing to shard, it takes the dims
that are annotated with its own name.

`check_parameters` runs in the compiler once the model is built. The others run when the
scheme is loaded.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import did_you_mean, format_count, join_words
from diamond.dsl.legality.finding import (
    Finding,
    PathLabel,
    SchemePath,
    format_names,
    label_size,
    suggest_multiple,
    warn_no_effect,
)
from diamond.dsl.vocabulary import Term, parallelism
from diamond.dsl.vocabulary.parallelism import (
    ANNOTATED_EXPERT,
    SHARDED_DIMS,
    UNSHARDED_DIMS,
    Expert,
    Tensor,
)
from diamond.dsl.vocabulary.queries.groups import find_adapted_layer
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies, iter_strategies
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Axis, Scheme

DimNames = tuple[str, ...]
# A `tensor` axis need not divide these. Key heads then stay whole, and a vocabulary is
# padded.
_DIMS_OF_ANY_SIZE = ("kv_heads", "vocab")


class NamedParameter(NamedTuple):
    """A model parameter with the dim names that its module annotates.

    Attributes:
        path: Pytree keys joined by `/`.
        shape: Global shape.
        names: One logical name per dim, or empty if the module has no annotation.
        annotation: For each dim, all names in Flax's annotation, such as mesh axes.
    """

    path: str
    shape: tuple[int, ...]
    names: DimNames = ()
    annotation: tuple[tuple[str, ...], ...] = ()


def find_rule_index(scheme: Scheme, path: str) -> int | None:
    """Returns the index of the first `shard` rule that matches `path`, or None.

    Example:
        >>> from diamond.dsl.vocabulary import Shard
        >>> rules = (Shard("head/*", ("embed", "vocab")), Shard("*", ("_", "mlp")))
        >>> [
        ...     find_rule_index(Scheme("a", shards=rules), path)
        ...     for path in ("head/w", "up/w")
        ... ]
        [0, 1]
    """
    if scheme.train.adapt and find_adapted_layer(path) is not None:
        return None  # Rules are written for the model without adapters.
    for index, rule in enumerate(scheme.shards):
        if fnmatchcase(path, rule.pattern):
            return index
    return None


def resolve_dim_names(scheme: Scheme, param: NamedParameter) -> DimNames:
    """Returns a parameter's dim names, preferring `shard` rules over annotations."""
    index = find_rule_index(scheme, param.path)
    if index is not None:
        return scheme.shards[index].dims
    renamed = (
        {ANNOTATED_EXPERT: "expert"} if any(iter_strategies(scheme, Expert)) else {}
    )
    return tuple(renamed.get(name, name) for name in param.names)


def name_annotated_dims(
    scheme: Scheme, params: Sequence[NamedParameter]
) -> list[NamedParameter]:
    """Gives a shardable name to each dim whose annotation names a sharding mesh axis.

    Only the axes of `tensor` and `expert` count, and only if no dim has a logical name
    for them. `zero` chooses its own dims, and replicas shard none.

    Example:
        >>> from diamond.dsl.vocabulary import Parallel
        >>> tensor = (Parallel(Tensor(), "model"),)
        >>> scheme = Scheme("a", mesh=(Axis("model", 2),), parallelism=tensor)
        >>> param = NamedParameter("w", (4, 6), ("none",) * 2, (("data",), ("model",)))
        >>> name_annotated_dims(scheme, [param])[0].names
        ('none', 'mlp')
    """

    def rename(param: NamedParameter, axis: Axis, strategy: Term) -> NamedParameter:
        names = list(param.names)
        for dim, size in enumerate(param.shape[: len(param.annotation)]):
            if axis.name in param.annotation[dim]:
                # Such a dim, like a vocabulary, can be padded if it is long enough.
                is_padded = size % axis.size and size >= axis.size**2
                name = "vocab" if is_padded else "mlp"
                names[dim] = "expert" if isinstance(strategy, Expert) else name
        return param._replace(names=tuple(names))

    # A dim has one name, so `expert` comes last to get those that name both axes.
    for kind in Tensor, Expert:
        for axis, strategy in iter_active_strategies(scheme, kind):
            if not _list_named_dims(scheme, params, strategy):
                params = [rename(param, axis, strategy) for param in params]
    return list(params)


def _list_named_dims(
    scheme: Scheme, params: Sequence[NamedParameter], strategy: Term
) -> list[tuple[str, int]]:
    """Returns the name and the size of each dim that is named for a strategy."""
    return [
        (name, size)
        for param in params
        for name, size in zip(
            resolve_dim_names(scheme, param), param.shape, strict=False
        )
        if name in _get_sharded_names(strategy)
    ]


def _get_sharded_names(strategy: Term) -> DimNames:
    return ("expert",) if isinstance(strategy, Expert) else SHARDED_DIMS


def check_block_names(
    scheme: Scheme, names: Mapping[str, DimNames]
) -> Iterator[Finding]:
    """Requires a parameter, given by its path in each block, to be sharded alike."""
    shardable = (*SHARDED_DIMS, "expert")
    dims = {
        path: [dim for dim, name in enumerate(own) if name in shardable]
        for path, own in names.items()
    }
    first = next(iter(dims))
    odd = next((path for path in dims if dims[path] != dims[first]), None)
    for axis, _ in iter_active_strategies(scheme, parallelism.Pipeline) if odd else ():
        yield Finding(
            "D108",
            f"`{first}` and `{odd}` would be sharded differently, but `pipeline over "
            f"{axis.name}` stacks them into one array",
            ("parallelism", axis.name),
            expected="the same names of dims in all blocks",
            help="write `*` for the block's number in the `shard` rules",
        )


def check_unknown_dims(scheme: Scheme) -> Iterator[Finding]:
    """Checks that shard rules name known dims, and shard at most one per tensor."""
    valid_names = (*SHARDED_DIMS, *UNSHARDED_DIMS)
    labels = _label_tensor_axes(scheme)
    for index, rule in enumerate(scheme.shards):
        path = ("shards", str(index))
        for dim, name in enumerate(rule.dims):
            if name not in valid_names:
                yield Finding(
                    "D106",
                    f"unknown logical dim name `{name}`",
                    (*path, str(dim)),
                    expected=f"{join_words(SHARDED_DIMS)}, which a tensor axis "
                    f"shards, or {join_words(UNSHARDED_DIMS)}, which it does not",
                    help=did_you_mean(name, valid_names),
                    labels=labels,
                )
        yield from _check_single_sharded_dim(
            rule.dims, f'"{rule.pattern}"', path, labels
        )


def _label_tensor_axes(scheme: Scheme) -> tuple[PathLabel, ...]:
    """Returns labels that point at the scheme's `tensor` strategies."""
    axes = [axis.name for axis, _ in iter_strategies(scheme, Tensor)]
    return tuple((("parallelism", axis), "`tensor` here") for axis in axes)


def _check_single_sharded_dim(
    names: DimNames, subject: str, path: SchemePath, labels: tuple[PathLabel, ...]
) -> Iterator[Finding]:
    """Checks that a tensor axis shards at most one dim of a parameter."""
    sharded = [name for name in names if name in SHARDED_DIMS]
    if len(sharded) > 1:
        yield Finding(
            "D108",
            f"{subject} would be sharded along two of its dims, `{sharded[0]}` and "
            f"`{sharded[1]}`",
            path,
            expected="at most one sharded dim",
            help="rename one of them to `_` in a `shard` rule",
            labels=labels,
        )


def check_unused_shard_rules(scheme: Scheme) -> Iterator[Finding]:
    """Warns about `shard` rules that no axis reads, or that meet a built-in model."""
    if scheme.shards and not any(iter_strategies(scheme, Tensor, Expert)):
        yield warn_no_effect(
            "`shard` has no effect: there is no `tensor` axis",
            ("shards", "0"),
            "`tensor` over an axis",
        )
    elif scheme.shards and scheme.model is not None:
        name = term_name(scheme.model)
        yield warn_no_effect(
            f"`shard` has no effect on `{name}`, which has built-in dim names",
            ("shards", "0"),
            "a scheme without `model`, for a user-defined model",
            ((("model",), "the model"),),
        )


def check_parameters(
    scheme: Scheme, params: Sequence[NamedParameter]
) -> Iterator[Finding]:
    """Checks the `shard` rules and annotations against a model's actual parameters.

    Every rule must apply to some parameter, names must match the number of dims,
    dims named `heads` or `mlp` must be divisible by the axis size, and at least one dim
    must be sharded.

    Example:
        >>> from diamond.dsl.vocabulary import Parallel, Shard
        >>> scheme = Scheme(
        ...     "a",
        ...     mesh=(Axis("chip", 4),),
        ...     parallelism=(Parallel(Tensor(), "chip"),),
        ...     shards=(Shard("*/w", ("embed", "mlp")),),
        ... )
        >>> [finding] = check_parameters(scheme, [NamedParameter("up/w", (8, 6))])
        >>> finding.code, finding.expected
        ('D109', 'a multiple of 4, such as 4 or 8')
    """
    yield from _check_layer_arguments(scheme)
    for axis, strategy in iter_active_strategies(scheme, Tensor, Expert):
        findings = list(_check_rules_match(scheme, [param.path for param in params]))
        for param in params:
            findings += _check_parameter(scheme, param, axis, strategy)
        # After another error, "shards nothing" is probably just a consequence.
        yield from findings or _check_any_sharded(scheme, params, axis, strategy)
        if findings:  # A second axis would repeat them.
            return


def _check_layer_arguments(scheme: Scheme) -> Iterator[Finding]:
    """Rejects the arguments of strategies that configure built-in layers."""
    for axis, strategy in iter_strategies(scheme, parallelism.Sequence, Expert):
        for name in ("method", "top_k", "capacity", "balance"):
            if getattr(strategy, name, None) != getattr(type(strategy)(), name, None):
                yield Finding(
                    "D107",
                    f"`{name}` of `{term_name(strategy)}` only configures built-in "
                    "layers, and a user-defined model runs its own",
                    ("parallelism", axis.name, name),
                    help=f"remove `{name}`",
                )


def _check_rules_match(scheme: Scheme, paths: Sequence[str]) -> Iterator[Finding]:
    """Requires each `shard` rule to be the first match of some parameter."""
    used_indices = {find_rule_index(scheme, path) for path in paths}
    for index, rule in enumerate(scheme.shards):
        if index in used_indices:
            continue
        # An unused rule that does match must have lost to an earlier rule.
        is_shadowed = any(fnmatchcase(path, rule.pattern) for path in paths)
        scope = "that earlier rules do not match" if is_shadowed else "of the model"
        yield Finding(
            "D107",
            f'`shard`: "{rule.pattern}" matches no parameter {scope}',
            ("shards", str(index)),
            expected="a glob that matches parameter paths, such as `*/kernel`",
            help=f"paths are {format_names(paths, similar_to=rule.pattern)}",
            labels=_label_tensor_axes(scheme),
        )


def _check_any_sharded(
    scheme: Scheme, params: Sequence[NamedParameter], axis: Axis, strategy: Term
) -> Iterator[Finding]:
    """Requires an axis to shard at least one dim."""
    wanted = _get_sharded_names(strategy)
    dims = _list_named_dims(scheme, params, strategy)
    if any(name != "kv_heads" or size % axis.size == 0 for name, size in dims):
        return
    reason = f"no dim of the model's parameters is named {join_words(wanted)}"
    if dims:
        reason = f"{axis.size} devices do not divide `kv_heads`, which thus stays whole"
    labels: tuple[PathLabel, ...] = (label_size(axis),)
    if scheme.shards:
        labels += ((("shards", "0"), "this rule names no sharded dim"),)
    advice = f"add rules to `parallelism`{_suggest_rule(params, axis, strategy)}"
    annotated = {name for x in params for entry in x.annotation for name in entry}
    annotated -= {*SHARDED_DIMS, *UNSHARDED_DIMS, "expert", axis.name}
    if annotated and not dims:
        missing = annotated - {other.name for other in scheme.mesh}
        names = sorted(missing or annotated)
        reason = f"the model's annotations name {join_words(names, 'and')}, "
        reason += "which the mesh lacks" if missing else f"but not `{axis.name}`"
        mend = f"rename the axis `{axis.name}` to"
        mend = mend if missing else f"put `{term_name(strategy)}` over"
        advice = f"{mend} {join_words(names)}, or {advice}"
    else:
        advice += ", or name the dims of a Flax module with `nnx.with_partitioning`"
    yield Finding(
        "D107",
        f"`{term_name(strategy)} over {axis.name}` shards nothing: {reason}",
        ("parallelism", axis.name),
        help=advice,
        labels=labels,
    )


def _suggest_rule(params: Sequence[NamedParameter], axis: Axis, strategy: Term) -> str:
    """Returns words that show a valid rule for the model's largest weights, if any."""
    # One rule can serve the same layer of all blocks, whose paths differ in a number.
    patterns = {re.sub(r"\b\d+\b", "*", param.path) for param in params}
    rules = []
    for pattern in patterns | {param.path for param in params}:
        shapes = [x.shape for x in params if fnmatchcase(x.path, pattern)]
        if len(set(shapes)) != 1:
            continue
        shape = shapes[0]
        if isinstance(strategy, Expert):
            name, dims = "expert", [0] * (shape[:1] == (strategy.experts,))
        else:
            name, dims = "mlp", [i for i, n in enumerate(shape) if n % axis.size == 0]
        if dims:
            names = ["_"] * len(shape)
            names[max(dims, key=shape.__getitem__)] = name
            rule = f'shard "{pattern}" ({", ".join(names)})'
            rules.append((len(shapes) * math.prod(shape), rule))
    return f", such as `{max(rules)[1]}`" if rules else ""


def _check_parameter(
    scheme: Scheme, param: NamedParameter, axis: Axis, strategy: Term
) -> Iterator[Finding]:
    """Checks the number of a parameter's dim names and the sharded dim's size."""
    names = resolve_dim_names(scheme, param)
    if not names:  # The parameter is replicated.
        return
    index = find_rule_index(scheme, param.path)
    # `check_unknown_dims` has already checked names that come from a rule.
    if index is not None:
        path = ("shards", str(index))
    else:
        path = ("parallelism", axis.name)
        yield from _check_single_sharded_dim(
            param.names, f"`{param.path}`", path, (label_size(axis),)
        )
    num_dims = len(param.shape)
    if len(names) != num_dims:
        yield Finding(
            "D108",
            f"`{param.path}` has {format_count(num_dims, 'dim')}, "
            f"{param.shape}, but {len(names)} names: {', '.join(names)}",
            path,
            expected=format_count(num_dims, "name"),
            help="name each dim, using `_` for unsharded dims, or add an earlier rule "
            "for this parameter",
            labels=((("parallelism", axis.name), f"`{term_name(strategy)}` here"),),
        )
        return
    for name, size in zip(names, param.shape, strict=True):
        if isinstance(strategy, Expert):
            if name == "expert" and size != strategy.experts:
                yield Finding(
                    "D109",
                    f"`{param.path}`, {param.shape}, has {size} experts, but `expert "
                    f"over {axis.name}` has `experts = {strategy.experts}`",
                    ("parallelism", axis.name),
                    help=f"write `expert(experts = {size})`, or rename this dim",
                )
        elif (
            name in SHARDED_DIMS and name not in _DIMS_OF_ANY_SIZE and size % axis.size
        ):
            yield Finding(
                "D109",
                f"`tensor over {axis.name}` shards `{name}` of `{param.path}`, "
                f"{param.shape}, over {axis.size} devices, but {size} is not a "
                f"multiple of {axis.size}",
                path,
                expected=suggest_multiple(size, axis.size),
                help="change the model, or the size of the axis, or write `_` for "
                "this dim in a `shard` rule",
                labels=(label_size(axis),),
            )
