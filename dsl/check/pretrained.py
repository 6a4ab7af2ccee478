"""Configures a `transformer` from the Hugging Face checkpoint it is initialized with.

If `train.pretrained` is a directory with a `config.json`, the `model` block need not
repeat the architecture. The checker fills it in here, before the legality rules run, so
that rules such as "heads must divide the width" see the real model sizes.
"""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path

from diamond.dsl.check.context import Context
from diamond.dsl.check.imported import advise_import
from diamond.dsl.diagnostics.diagnostic import Label
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.legality.data import find_path_problem
from diamond.dsl.vocabulary.data import CHAT_CONTEXT, Chats
from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    find_differences,
    read_config,
    read_settings,
    shorten_context,
)
from diamond.dsl.vocabulary.external_models.hugging_face_keys import (
    UnsupportedModelError,
)
from diamond.dsl.vocabulary.external_models.imported import GRAPH_FILE, get_folder
from diamond.dsl.vocabulary.external_models.names import is_hub_name
from diamond.dsl.vocabulary.external_models.quantization import find_format
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme

_LOCATE = ContextVar[Callable[[str], Path] | None]("locate_config", default=None)
_FETCH = ContextVar[Callable[[str, Path], None] | None]("fetch_config", default=None)


@contextlib.contextmanager
def locate_configs(locate: Callable[[str], Path]) -> Iterator[None]:
    """Has the checker ask `locate` for the directory that `train.pretrained` names."""
    token = _LOCATE.set(locate)
    try:
        yield
    finally:
        _LOCATE.reset(token)


def is_root_stated() -> bool:
    """Returns whether the user has said from which folder a scheme's paths start."""
    return _LOCATE.get() is not None


@contextlib.contextmanager
def fetch_configs(fetch: Callable[[str, Path], None]) -> Iterator[None]:
    """Has the checker call `fetch` with any `OWNER/MODEL@REVISION` and its directory.

    Outside this block, checking a scheme neither uses the network nor writes a file.
    """
    token = _FETCH.set(fetch)
    try:
        yield
    finally:
        _FETCH.reset(token)


def fetch_config(scheme: Scheme, source: Source) -> None:
    """Calls any function of `fetch_configs`, if the scheme names a model on the Hub."""
    name = scheme.train.pretrained or ""
    is_remote = "@" in name and is_hub_name(name) and not find_path_problem(name)
    if is_remote and (fetch := _FETCH.get()):
        fetch(name, _choose_locate(source)(name))


def _choose_locate(source: Source) -> Callable[[str], Path]:
    return _LOCATE.get() or Path(source.name).parent.joinpath


def fill_base(scheme: Scheme, locate: Callable[[str], Path]) -> Scheme:
    """Gives a `lora` without `base` the format in which the weights were downloaded.

    `locate` returns the place of a path of the scheme.
    """
    adapt = scheme.train.adapt
    name = scheme.train.pretrained or get_folder(scheme.model)
    if not adapt or adapt.base or not name or find_path_problem(name):
        return scheme
    # Weights need no config, and whoever does need it reports what is wrong with it.
    with contextlib.suppress(ValueError):
        adapt = replace(adapt, base=find_format(read_config(locate(name))))
    return replace(scheme, train=replace(scheme.train, adapt=adapt))


def apply_pretrained_config(scheme: Scheme, source: Source, ctx: Context) -> Scheme:
    """Returns `scheme` with the model's settings taken from `config.json`.

    Args:
        scheme: The scheme as written. Without a usable config, a `transformer` takes
            only the `context` of its chats.
        source: The scheme's file, which `train.pretrained` is relative to.
        ctx: Receives errors about unsupported configs and conflicting settings.
    """
    locate = _choose_locate(source)
    scheme = fill_base(scheme, locate)
    path = scheme.train.pretrained
    model, is_set = scheme.model, ("model", "context") in ctx.spans
    if isinstance(scheme.data, Chats) and isinstance(model, Transformer) and not is_set:
        # The model's own default would cut most conversations.
        model = replace(model, context=scheme.data.context or CHAT_CONTEXT)
        scheme = replace(scheme, model=model)
    # Never read outside the scheme's directory. A legality rule reports such paths.
    if path is None or not isinstance(model, Transformer) or find_path_problem(path):
        return scheme
    directory = locate(path)
    # Not an error: the weights may be a Diamond export, or not be downloaded yet.
    if not (directory / CONFIG).is_file():
        return scheme
    pretrained_span = ctx.spans["train", "pretrained"]
    try:
        settings = read_settings(directory)
        if is_set:
            settings = shorten_context(settings, model.context)
        if ("model", "balance") in ctx.spans:  # It is no part of the architecture.
            settings.pop("balance", None)
        settings["vocabulary"] = max(settings["vocabulary"], model.vocabulary or 0)
        settings.setdefault("experts", None)
        pretrained_model = replace(model, **settings)
    except (ValueError, TypeError) as error:
        message = f"cannot load `{path}` as a `transformer`: {error}"
        is_foreign = isinstance(error, UnsupportedModelError)
        advice = advise_import(path) if is_foreign else None
        if (directory / GRAPH_FILE).is_file():
            advice = (
                f'write `model imported {{ folder = "{path}" }}` without `pretrained`'
            )
        ctx.report("D150", message, pretrained_span, help=advice)
        return scheme
    if model.boundary is not None:
        ctx.report(
            "D150",
            f"`{path}` is a Hugging Face model, which has no `bottleneck`",
            ctx.spans["model", "boundary"],
            help="remove `boundary`, or remove `pretrained` and train from scratch",
            labels=(Label(pretrained_span, "the weights are loaded here"),),
        )
    # Only settings that the user wrote can conflict, and only those have a span.
    explicit_settings = {
        setting: getattr(model, setting)
        for setting in settings
        if ("model", setting) in ctx.spans
    }
    declared_model = replace(pretrained_model, **explicit_settings)
    conflicts = find_differences(declared_model, pretrained_model, explicit_settings)
    for setting, value, expected in conflicts:
        ctx.report(
            "D150",
            f"`{setting}` is {value}, but `{path}` has {expected}",
            ctx.spans["model", setting],
            help=f"use at most {expected}"
            if setting == "context"
            else "remove this setting",
            labels=(Label(pretrained_span, "the weights are loaded here"),),
        )
    return replace(scheme, model=pretrained_model)
