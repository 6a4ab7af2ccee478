"""`diamondc export`: converts a run's checkpoint to portable weights.

The output is a single safetensors file, or a directory that Hugging Face `transformers`
or `peft` can load. This module only defines the command line. The conversion is
implemented in `runtime.inference.export`.
"""

from pathlib import Path

import click

from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_json, print_note
from diamond.runtime.cli.plugin import plugins


@click.command(
    epilog=options.format_examples(
        "diamondc export runs/digits --to digits.safetensors",
        "diamondc export runs/tuned --to tuned-llama",
        "diamondc export runs/tuned --adapter --to tuned.gguf",
    )
)
@options.one_run(options.RunToRead(file_okay=False))
@click.option(
    "--to",
    required=True,
    type=options.LocalPath(),
    metavar="FILE|DIR",
    help="The .safetensors file to write, a directory for transformers or timm, a "
    ".gguf file of adapters for llama.cpp and Ollama, or a .csv file for the table of "
    "a model such as a regression.",
)
@click.option(
    "--adapter",
    is_flag=True,
    help="Export only the adapters of train.adapt; a directory gets peft's format.",
)
@click.option(
    "--dtype",
    type=click.Choice(["fp32", "bf16", "fp16"]),
    help="Cast the weights to this dtype; by default, that of the trained parameters, "
    "but what an imported model copies from its download keeps its type.",
)
@click.option(
    "--merge-into",
    type=click.Choice(["rounded", "original"]),
    help="Add the adapters to the base as the run has rounded it, which gives the "
    "run's loss until it is quantized again, or to the pretrained files, which is the "
    "default if the run has quantized them.",
)
@options.member
@plugins
@options.output_format
def export(
    run: Path,
    to: Path,
    adapter: bool,
    dtype: str | None,
    merge_into: str | None,
    member: int | None,
    output_format: str,
) -> None:
    """Write the weights of a run to a file.

    Uses the best checkpoint if train.keep tracks one, and the latest otherwise. RUN
    may also name a checkpoint, as in runs/a/checkpoints/step-00001000.
    Replicas that differ are averaged. The run's data and devices are not needed. To
    start another run from the file, set train.pretrained to its path.

    Adapters are merged into the base. The weights are converted one tensor at a time,
    so the model need not fit in memory.

    An imported model is exported to a directory with the same files and tensors as its
    download. Whatever the run has not changed is copied from the imported folder, which
    must therefore still exist.

    Exporting to the directory of an earlier export removes that export's files, and
    deletes none that you added. It never overwrites the base weights or another model.

    The file of a model that is fitted from summary statistics names its features,
    classes and categories in the metadata entry `columns`. The weights of a run with
    differential privacy have its promise in the entry `privacy`, as JSON.
    """
    # Deferred so that `diamondc --help` does not import JAX.
    from diamond.runtime.inference.export import export_weights

    def warn(text: str) -> None:
        print_note(as_warning(text))

    def note(text: str) -> None:
        prose, _, commands = text.partition("\n")
        print_note(prose)
        if commands:
            click.echo(commands, err=True)  # A wrapped command could not be pasted.

    step = export_weights(
        run,
        to,
        adapter=adapter,
        dtype=dtype,
        merge_into=merge_into,
        member=member,
        warn=warn,
        note=note,
    )
    if output_format == "json":
        print_json({"step": step, "file": str(to)})
    else:
        what = "adapters" if adapter else "weights"
        click.echo(f"wrote the {what} of step {step:,} to {to}")
