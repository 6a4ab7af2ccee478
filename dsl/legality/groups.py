"""Legality rules for `train.groups`, which train some parameters differently.

A group selects parameters by patterns of their paths, and each parameter belongs to the
first group that matches it. A group can freeze its parameters, initialize them anew, or
give them their own optimizer or rate. `check_group_paths` needs the parameters' paths,
so it runs only once the model is built.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from diamond.dsl.legality.finding import Finding, Fix, SchemePath, format_names
from diamond.dsl.legality.timeline import iter_phases
from diamond.dsl.vocabulary.compression import OneBit
from diamond.dsl.vocabulary.queries.groups import (
    find_adapted_layer,
    find_group,
    is_target,
    name_layer,
    selects,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Group, Train

GROUPS = ("train", "groups")


def check_groups(scheme: Scheme) -> Iterator[Finding]:
    """Rejects groups that are empty, or whose settings could have no effect."""
    for index, group in enumerate(scheme.train.groups):
        place = (*GROUPS, str(index))
        if not (group.paths or group.role):
            advice = 'write patterns, such as `["head/*"]`, or a `role`'
            yield Finding("D156", "the group has no `paths`", place, help=advice)
        elif group.role and (cause := _find_need_of_paths(scheme.train, group)):
            message = f"a group that selects by `role` cannot {cause}"
            advice = "name them in `paths` alone"
            yield Finding("D156", message, place, help=advice, is_unbuilt=True)
        elif group.frozen and (group.optimizer or group.rate != 1 or group.anew):
            message = "a frozen group takes no `optimizer`, `rate` or `anew`"
            yield Finding("D156", message, place, help="remove it, or `frozen`")
        elif group.frozen or group.optimizer:
            for codec, _ in iter_phases(scheme, OneBit):
                yield Finding(
                    "D156",
                    f"`onebit` over `{codec.axis}` needs one Adam for all parameters",
                    place,
                    help="give the group only a `rate`, or use `sign` for compression",
                    labels=(codec.label,),
                    is_unbuilt=True,
                )


def _find_need_of_paths(train: Train, group: Group) -> str | None:
    """Says what a group does that is decided before the roles are known."""
    if group.anew:
        return "start parameters `anew`"
    if group.treat_as:
        return "change it by `treat_as`"
    return "train beside `adapt`" if train.adapt and not group.only_describes else None


def check_group_optimizers(
    rule: Callable[[Scheme], Iterator[Finding]], scheme: Scheme
) -> Iterator[Finding]:
    """Applies a rule about `train.optimizer` to the optimizer of each group.

    `rule` is a legality check. It is run on a copy of the scheme whose
    `train.optimizer` is the group's optimizer. Only the findings that point at the
    optimizer are kept, and they are changed to point at the group.
    """

    def move(path: SchemePath, index: int) -> SchemePath:
        is_moved = path[:2] == ("train", "optimizer")
        return (*GROUPS, str(index), *path[1:]) if is_moved else path

    def move_fix(fix: Fix, index: int) -> Fix:
        return Fix(fix.text, tuple((move(path, index), x) for path, x in fix.edits))

    for index, group in enumerate(scheme.train.groups):
        if group.optimizer is None:
            continue
        train = replace(scheme.train, optimizer=group.optimizer)
        for finding in rule(replace(scheme, train=train)):
            labels = tuple((move(path, index), text) for path, text in finding.labels)
            moved = replace(finding, path=move(finding.path, index), labels=labels)
            if moved != finding:
                yield replace(
                    moved, fixes=tuple(move_fix(x, index) for x in moved.fixes)
                )


def check_group_paths(train: Train, roles: Mapping[str, str]) -> Iterator[Finding]:
    """Checks groups and LoRA's targets against the role of each parameter, by path."""
    paths = [*roles]
    if train.adapt is not None:
        yield from _check_targets(train.adapt.targets, roles)
    for index, group in enumerate(train.groups):
        for position, pattern in enumerate(group.paths or ["*"]):
            field = ("paths", str(position)) if group.paths else ("role",)
            place, own = (*GROUPS, str(index), *field), replace(group, paths=(pattern,))
            matches = [path for path in paths if selects(own, path, roles[path])]
            subject = f'"{pattern}"' if group.paths else f"`role = {group.role}`"
            if not matches:
                message = f"`group`: {subject} matches no parameter of the model"
                advice = f"names are {format_names(paths, similar_to=pattern)}"
                if group.role:
                    advice = "`explain --show equations` lists the role of each"
                yield Finding("D088", message, place, help=advice)
            elif not group.only_describes and all(
                find_group(train, path, roles[path]) is not group for path in matches
            ):
                message = f"earlier groups take all that {subject} matches"
                advice = "the first match counts, so put the narrower group first"
                yield Finding("D156", message, place, help=advice)
    freezes = any(group.frozen for group in train.groups)
    if freezes and all(find_group(train, *pair).frozen for pair in roles.items()):
        advice = "leave some out of the frozen groups"
        yield Finding("D156", "all parameters are frozen", GROUPS, help=advice)


def _check_targets(
    targets: Sequence[str], roles: Mapping[str, str]
) -> Iterator[Finding]:
    """Reports each pattern of `lora` that has given no layer an adapter."""
    adapted = [x for x in map(find_adapted_layer, roles) if x is not None]
    names = [
        name_layer(path)[:-1]
        for path, role in roles.items()
        if role in ("matrix", "head") and find_adapted_layer(path) is None
    ]
    if not (targets or adapted):
        advice = (
            "give it `targets`"
            if names
            else "name one with `treat_as = matrix` in a group"
        )
        message = "`lora` finds no linear layer in the model, beside any `head`"
        yield Finding("D088", message, ("train", "adapt"), help=advice)
    for position, pattern in enumerate(targets):
        if not any(is_target(layer, [pattern]) for layer in adapted):
            message = f'`targets` of `lora`: "{pattern}" matches no linear layer'
            shown = format_names(names, similar_to=pattern) if names else "none"
            advice = f"the model's linear layers: {shown}"
            # `peft` matches the end of a layer's name, which it writes with dots.
            longer = f"*/{pattern.replace('.', '/')}"
            if any(is_target(f"{name}/", [longer]) for name in names):
                advice = f'a pattern matches the whole path, so write "{longer}"'
            where = ("train", "adapt", "targets", str(position))
            yield Finding("D088", message, where, help=advice)


def check_stack(
    train: Train, path: str, name: str, groups: Sequence[Group]
) -> Iterator[Finding]:
    """Requires the blocks of a pipeline to differ in no more than a parameter's `rate`.

    `path` is that of the list of blocks, `name` is that of the parameter within a
    block, and `groups` has its group in each block.
    """
    ways = [(group.frozen, group.optimizer, group.anew) for group in groups]
    if any(way != ways[0] for way in ways):
        yield Finding(
            "D156",
            f"`pipeline` keeps `{path}/*/{name}` in one array, so blocks cannot "
            "differ in `frozen`, `optimizer`, `anew` or `targets`",
            GROUPS if train.groups else ("train", "adapt"),
            help="give blocks their own `rate`: at 0, they stay as they are",
            is_unbuilt=True,
        )
