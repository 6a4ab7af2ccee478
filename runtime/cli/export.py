"""`diamondc export`."""

from pathlib import Path

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_json
from diamond.runtime.cli.plugin import plugins


@click.command(
    epilog=options.format_examples(
        "diamondc export runs/digits --to digits.safetensors",
        "diamondc export runs/tuned --to tuned-llama",
    )
)
@click.argument("run", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--to",
    required=True,
    type=click.Path(path_type=Path),
    metavar="FILE|DIR",
    help="The .safetensors file to write, or a folder for Hugging Face's transformers.",
)
@click.option(
    "--adapter",
    is_flag=True,
    help="Write what train.adapt has trained alone; a folder is for the library peft.",
)
@click.option(
    "--dtype",
    type=click.Choice(["fp32", "bf16", "fp16"]),
    help="Round the weights to this type. By default they keep that of the run's "
    "parameters, whatever train.pretrained had.",
)
@plugins
@options.output_format
def export(
    run: Path, to: Path, adapter: bool, dtype: str | None, output_format: str
) -> int:
    """Write the weights of a run to a file.

    They are the best ones if train.keep keeps these, and else the newest. Where copies
    of the model differ, their mean is written. Neither the data nor the devices of the
    run are needed. To start another training from the file, name it as
    train.pretrained.
    """
    from diamond.runtime.inference.export import export_weights

    step = export_weights(run, to, adapter=adapter, dtype=dtype)
    if output_format == "json":
        print_json({"step": step, "file": str(to)})
    else:
        click.echo(f"wrote the weights of step {step:,} to {to}")
    return 0
