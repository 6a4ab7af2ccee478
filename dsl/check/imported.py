"""Checks that the folder of `model imported` is complete, and suits the scheme.

`diamondc import` converts a PyTorch model to a folder that Diamond can train. So that
checking stays instant, only the small `preprocessing.json` is read. It says what the
import has found out about the model's repeated layers, its *blocks*.
"""

import contextlib
import json
import os
import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from diamond.dsl.check.pretrained_files import advise_download
from diamond.dsl.check.stacked_groups import MAX_COMPARED, check_stacked_groups
from diamond.dsl.legality.data import advise_path, find_path_problem
from diamond.dsl.legality.finding import Finding, SchemePath
from diamond.dsl.legality.fixes import use_zero
from diamond.dsl.legality.layers import find_layer_problem
from diamond.dsl.legality.parallelism.pipeline import check_depth
from diamond.dsl.legality.parallelism.pipeline_module import (
    allows_hosts,
    check_own_depth,
    report_uncut,
)
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.external_models.imported import (
    GRAPH_FILE,
    MAX_FILE_BYTES,
    PREPROCESSING_FILE,
    REQUIRED_FILES,
    get_folder,
)
from diamond.dsl.vocabulary.external_models.names import parse_hub_model
from diamond.dsl.vocabulary.parallelism import Pipeline, Rows
from diamond.dsl.vocabulary.queries.groups import is_target
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies, iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme


class _Blocks(NamedTuple):
    """What an import has found out about its model's blocks.

    Attributes:
        number: The number of blocks.
        path: The path of their list.
        obstacle: Why one of them cannot stand for all, or else "".
        layers: The paths in a block that LoRA can adapt, such as `mlp/up_proj/`.
        arrays: The number of arrays that a block passes to the next.
    """

    number: int
    path: str
    obstacle: str
    layers: list[str]
    arrays: int


def advise_import(name: str) -> str:
    """Returns advice on how to import and use a folder of `transformers` or timm."""
    model = parse_hub_model(name)
    to = f"{Path(model.repo if model else name).name}-imported"
    command = shlex.join(["diamondc", "import", name, "--to", to])
    source = f'; source = "{model}"' if model else ""
    return f'run `{command}`, and write `model imported {{ folder = "{to}"{source} }}`'


def find_import_problem(root: Path, name: str) -> tuple[str, str] | None:
    """Returns what is wrong with an imported folder and what to do, or None."""
    if reason := find_path_problem(name):
        return f"`{name}` {reason}", advise_path(name, "a folder")
    missing = [x for x in REQUIRED_FILES if not os.path.lexists(root / name / x)]
    advice = f"write it with `diamondc import FOLDER --to {shlex.quote(name)}`"
    if not os.path.lexists(root / name):
        if download := advise_download(name, root):
            advice += f"; {download}, then {advise_import(name)}"
        return f"`{name}` does not exist", advice
    if GRAPH_FILE in missing and os.path.lexists(root / name / CONFIG):
        return f"`{name}` has not been imported", advise_import(name)
    return (f"`{name}` has no `{missing[0]}`", advice) if missing else None


def check_imported_files(scheme: Scheme, root: Path) -> Iterator[Finding]:
    """Reports what is missing from an imported folder, or what its model cannot do.

    A missing file is only a warning, since a site in a run between machines may check
    the scheme before it has received the model.
    """
    if not (name := get_folder(scheme.model)):
        return
    yield from check_rows(scheme)
    if found := find_import_problem(root, name):
        place = ("model", "folder")
        yield Finding("D150", found[0], place, help=found[1], severity="warning")
    elif blocks := _read_blocks(root / name / PREPROCESSING_FILE):
        yield from _check_blocks(scheme, name, blocks)


def check_rows(scheme: Scheme) -> Iterator[Finding]:
    """Refuses `rows` for a PyTorch model, since it needs Flax's embedding layers."""
    for axis, _ in iter_strategies(scheme, Rows):
        message = "`rows` cannot split the tables of a PyTorch model"
        path = ("parallelism", axis.name)
        advice = use_zero(scheme, [axis.name]).text
        yield Finding("D123", message, path, help=advice, is_unbuilt=True)


def check_has_blocks(scheme: Scheme, name: str, is_imported: bool) -> Iterator[Finding]:
    """Refuses the settings that need blocks, for a PyTorch model that has none."""
    pipelines = iter_active_strategies(scheme, Pipeline)
    paths: list[SchemePath] = [("parallelism", axis.name) for axis, _ in pipelines]
    paths += [("train", "remat")] * (scheme.train.remat != "none")
    paths += [("train", "products")] * (scheme.train.products != "none")
    paths += [("train", "offload")] * (scheme.train.offload == "parameters")
    advice = "keep two or more layers of one class in an `nn.ModuleList`"
    if is_imported:
        advice = "import it again if an earlier release wrote its folder"
    for path in paths[:1]:
        yield Finding(
            "D123",
            f"`{name}` has no repeated blocks, which `remat`, `products`, `pipeline` "
            "and `offload = parameters` need",
            path,
            help=f"{advice}, or save memory with `zero` or `accumulate`",
        )


def _read_blocks(file: Path) -> _Blocks | None:
    """Reads the blocks, or returns None for a bad file, which a run will report."""
    errors = OSError, ValueError, TypeError, AttributeError, RuntimeError, OverflowError
    with contextlib.suppress(*errors):
        if file.is_file() and file.stat().st_size <= MAX_FILE_BYTES[file.name]:
            blocks = json.loads(file.read_bytes()).get("blocks", {})
            # The folder is not trusted, and its texts are printed.
            path, why = (ascii(blocks.get(x, ""))[1:-1] for x in ("path", "obstacle"))
            layers = [ascii(x)[1:-1][:200] for x in blocks.get("layers", [])]
            count, arrays = (int(blocks.get(x, 0)) for x in ("count", "arrays"))
            return _Blocks(count, path[:200], why[:200], layers, arrays)
    return None


def _find_adapter_obstacle(scheme: Scheme, blocks: _Blocks) -> str:
    """Returns the obstacle of blocks that LoRA adapts differently, or else ""."""
    targets = scheme.train.adapt.targets if scheme.train.adapt else ()
    indices = range(min(blocks.number, MAX_COMPARED))
    for layer in blocks.layers[:MAX_COMPARED] if targets else ():
        if len({is_target(f"{blocks.path}/{i}/{layer}", targets) for i in indices}) > 1:
            return "the `targets` of `lora` differ from block to block"
    return ""


def _check_blocks(scheme: Scheme, name: str, blocks: _Blocks) -> Iterator[Finding]:
    """Refuses the settings that the blocks of an imported model do not allow."""
    if (count := blocks.number) < 1:
        yield from check_has_blocks(scheme, name, is_imported=True)
        return
    obstacle = blocks.obstacle or _find_adapter_obstacle(scheme, blocks)
    reason = obstacle or find_layer_problem(blocks.path)
    if reason and scheme.train.offload == "parameters":
        message = f"`offload = parameters` runs the blocks one at a time, but {reason}"
        place, advice = ("train", "offload"), "use `offload = optimizer`"
        yield Finding("D123", message, place, help=advice, is_unbuilt=True)
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        if not allows_hosts(obstacle):
            yield report_uncut(axis, obstacle)
            continue
        names = [f"{layer}weight" for layer in blocks.layers[:MAX_COMPARED]]
        yield from check_stacked_groups(scheme, blocks.path, count, names)
        errors = list(check_depth(axis, pipeline, count, f"`blocks` of `{name}`"))
        yield from errors
        findings = list(check_own_depth(scheme, axis, pipeline, count, f"`{name}`"))
        if obstacle or blocks.arrays > 1:
            reason = f"they pass {blocks.arrays} arrays on, and a stage sends one"
            findings = [report_uncut(axis, obstacle or reason)]
        # Only the mesh engine needs equal blocks that pass a single array, and unequal
        # stages to be listed. So these are warnings if the stages can have hosts.
        for finding in () if errors else findings:
            message = f"`diamondc run` will refuse this scheme: {finding.message}"
            warning = replace(finding, message=message, severity="warning")
            yield warning if find_hosted_pipeline(scheme) else finding
