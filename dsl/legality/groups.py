"""Legality rules for `train.groups`, which train some parameters differently.

A group selects parameters by patterns of their paths, and each parameter belongs to the
first group that matches it. A group can freeze its parameters, initialize them anew, or
give them their own optimizer or rate. `check_group_paths` needs the parameters' paths,
so it runs only once the model is built.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase

from diamond.dsl.legality.finding import Finding, Fix, SchemePath, format_names
from diamond.dsl.legality.timeline import iter_phases
from diamond.dsl.vocabulary.compression import OneBit
from diamond.dsl.vocabulary.queries.groups import (
    find_adapted_layer,
    find_group,
    is_target,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Group, Train

GROUPS = ("train", "groups")


def check_groups(scheme: Scheme) -> Iterator[Finding]:
    """Rejects groups that are empty, or whose settings could have no effect."""
    for index, group in enumerate(scheme.train.groups):
        place = (*GROUPS, str(index))
        if not group.paths:
            advice = 'write patterns, such as `["head/*"]`'
            yield Finding("D156", "the group has no `paths`", place, help=advice)
        elif group.frozen and group != Group(group.paths, frozen=True):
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


def check_group_paths(train: Train, paths: Sequence[str]) -> Iterator[Finding]:
    """Checks the patterns of groups and of LoRA against a built model's parameters."""
    if train.adapt is not None:
        layers = [x for x in map(find_adapted_layer, paths) if x is not None]
        names = [
            x.rpartition("/")[0] for x in paths if x.endswith(("/kernel", "/weight"))
        ]
        for position, pattern in enumerate(train.adapt.targets or ["*"]):
            if not any(is_target(layer, [pattern]) for layer in layers):
                message = f'`targets` of `lora`: "{pattern}" matches no linear layer'
                shown = format_names(names, similar_to=pattern) if names else "none"
                where = ("train", "adapt", "targets", str(position))
                advice = f"layers with a `kernel` or a `weight`: {shown}"
                # `peft` matches the end of a layer's name, which it writes with dots.
                longer = f"*/{pattern.replace('.', '/')}"
                if any(is_target(f"{name}/", [longer]) for name in names):
                    advice = f'a pattern matches the whole path, so write "{longer}"'
                yield Finding("D088", message, where, help=advice)
    for index, group in enumerate(train.groups):
        for position, pattern in enumerate(group.paths):
            place = (*GROUPS, str(index), "paths", str(position))
            matches = [path for path in paths if fnmatchcase(path, pattern)]
            if not matches:
                message = f'`group`: "{pattern}" matches no parameter of the model'
                advice = f"names are {format_names(paths, similar_to=pattern)}"
                yield Finding("D088", message, place, help=advice)
            elif all(find_group(train, path) is not group for path in matches):
                message = f'earlier groups take all that "{pattern}" matches'
                advice = "the first match counts, so put the narrower group first"
                yield Finding("D156", message, place, help=advice)
    freezes = any(group.frozen for group in train.groups)
    if freezes and all(find_group(train, path).frozen for path in paths):
        advice = "leave some out of the frozen groups"
        yield Finding("D156", "all parameters are frozen", GROUPS, help=advice)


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
