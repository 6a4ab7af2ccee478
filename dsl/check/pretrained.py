"""Gives a `transformer` the settings of the folder whose weights it starts from."""

from dataclasses import replace
from pathlib import Path

from diamond.dsl.check.context import Context
from diamond.dsl.diagnostics.diagnostic import Label
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.legality.data import find_path_problem
from diamond.dsl.vocabulary.hugging_face import CONFIG, find_differences, read_settings
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme


def adopt_settings(scheme: Scheme, source: Source, ctx: Context) -> Scheme:
    """Returns a scheme whose model has the settings that its weights need.

    Settings that the scheme has too must be the same. Nothing happens where there is no
    `config.json`: the weights may be of Diamond, or not be here yet.
    """
    name, model, path = scheme.train.pretrained, scheme.model, ("train", "pretrained")
    if name is None or not isinstance(model, Transformer) or find_path_problem(name):
        return scheme
    folder = Path(source.name).parent / name
    if not (folder / CONFIG).is_file():
        return scheme
    try:
        settings = read_settings(folder)
        adopted = replace(model, **settings)
    except (ValueError, TypeError) as error:
        ctx.report(
            "D150", f"`{name}` cannot be a `transformer`: {error}", ctx.spans[path]
        )
        return scheme
    written = {
        setting: getattr(model, setting)
        for setting in settings
        if ("model", setting) in ctx.spans
    }
    declared = replace(adopted, **written)
    for setting, value, expected in find_differences(declared, adopted, written):
        ctx.report(
            "D150",
            f"`{setting}` is {value}, but `{name}` has {expected}",
            ctx.spans["model", setting],
            help="leave it out",
            labels=(Label(ctx.spans[path], "the weights"),),
        )
    return replace(scheme, model=adopted)
