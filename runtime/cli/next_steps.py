"""Says at the end of `serve` and `join` which commands use the trained model."""

import contextlib
import shlex
from collections.abc import Sequence
from pathlib import Path

import click

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme, Transformer
from diamond.dsl.vocabulary.data import Chats, Text
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.base.storage.run_layout import STAGE, RunDirectory
from diamond.runtime.cli.join_line import format_program
from diamond.runtime.cli.output import print_note


def print_next_steps(run_dir: Path, plugins: Sequence[str] = ()) -> None:
    """Writes the advice for a finished run's latest checkpoint to stderr."""
    # Deferred so that `diamondc --help` does not import JAX.
    from diamond.runtime.extensions.external_models.pretrained.omitted import OMITTED

    run = RunDirectory(run_dir)
    if is_stage := bool(run.final_model.list_saved_steps()):
        run = run.final_model
    # The run has succeeded, and must not fail for lack of advice.
    with contextlib.suppress(OSError, ValueError, LookupError, SchemeError):
        meta = run.peek_at_meta(run.list_saved_steps()[-1])
        if STAGE in meta:
            print_note(
                "to use the model, ask for what `diamondc export` writes at the "
                f"coordinator; keep {run_dir} if the run may go on"
            )
            return
        scheme, _ = load_text(meta["scheme"])
        for line in describe_next_steps(scheme, run_dir, plugins):
            click.echo(line, err=True)  # A wrapped command could not be pasted.
        if meta.get(OMITTED):
            print_note(
                "only `--adapter` does without the pretrained weights; the other "
                "commands need all of them here, and download any from the Hub; if the "
                "model fits no card, `sample` needs JAX_PLATFORMS=cpu and enough RAM"
            )
            if not is_stage and isinstance(scheme.data, Chats | Text):
                print_note(
                    "`sample` can use the sites' cards instead: serve again with "
                    "--stay, and have each site join again"
                )


def describe_next_steps(
    scheme: Scheme, run_dir: Path, plugins: Sequence[str] = ()
) -> list[str]:
    """Returns lines with the commands that use the model in `run_dir`."""
    if find_regime(scheme.model).step_reads_all_rows:
        return []  # The result of such a model is the table that was printed.
    run = shlex.quote(str(run_dir))
    commands = {}
    if isinstance(scheme.data, Chats):
        commands["talk to it"] = f"sample {run} --chat"
    elif isinstance(scheme.data, Text):
        commands["generate text"] = f"sample {run}"
    has_base = scheme.train.pretrained or get_folder(scheme.model)
    if commands and has_base and scheme.train.adapt:
        is_taken = Path(scheme.train.adapt.start or "") == Path("adapter")
        folder = "new-adapter" if is_taken else "adapter"
        commands["share its adapters"] = f"export {run} --adapter --to {folder}"
        if _suits_gguf(scheme):
            commands["use llama.cpp"] = f"export {run} --adapter --to adapter.gguf"
        commands["merge them"] = f"export {run} --to tuned"
    else:
        commands["share its weights"] = f"export {run} --to model.safetensors"
    width = max(map(len, commands))
    # The stored scheme cannot be read without the plugins that it was trained with.
    options = "".join(f" --plugin {shlex.quote(name)}" for name in plugins)
    program = format_program()
    lines = [
        f"  {aim:<{width}}  {program} {words}{options}"
        for aim, words in commands.items()
    ]
    return [f"{run_dir} has the model:", *lines]


def _suits_gguf(scheme: Scheme) -> bool:
    """Returns whether an adapter for llama.cpp can be expected to hold the tuning."""
    train = scheme.train
    if not (isinstance(scheme.model, Transformer) and train.adapt) or train.groups:
        return False
    return not (scheme.model.tied and train.adapt.tokens)
