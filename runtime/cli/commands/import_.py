"""`diamondc import`: converts a pretrained model, so that it trains without PyTorch.

`runtime/extensions/external_models/imported/importing.py` does the conversion. This
module's name ends in an underscore because `import` is a keyword of Python.
"""

import json
import os
from pathlib import Path

import click

from diamond.dsl.vocabulary.external_models.names import is_hub_name, parse_hub_model
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports

COUNT, FOLDER = click.IntRange(1, 2**20), options.LocalPath(file_okay=False)
EXAMPLE = "diamondc import distilbert --to base --classes 2"


@click.command("import", epilog=options.format_examples(EXAMPLE))
@click.argument("folder", type=FOLDER)
@click.option("--to", required=True, type=FOLDER, help="New, or an earlier import.")
@click.option("--classes", type=COUNT, metavar="N", help="Outputs of a new head.")
@click.option(
    "--length",
    type=COUNT,
    metavar="N",
    help="Tokens in each example that the model will train on; up to 128 by default.",
)
@click.option("--size", type=COUNT, metavar="N", help="Height and width of the images.")
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Start weights that FOLDER lacks from random values.",
)
def import_(folder: Path, to: Path, **choices: int | None) -> None:
    """Convert a model of transformers or timm.

    FOLDER has a text or image classifier, or a causal language model. A language model
    that also takes images or sound is converted for text. No code or pickle in FOLDER
    is read. In place of a folder, OWNER/MODEL or OWNER/MODEL@REVISION downloads a model
    from the Hugging Face Hub. Requires the extra `import`.

    The converted model is written to the folder --to, which must be new, empty or an
    earlier import. An earlier import is replaced. --classes gives the model a new
    output layer for that many classes. The converted model takes inputs of one size,
    which --length sets for text and --size for images. A FOLDER that lacks other
    weights than those of a new head is refused.

    A model of transformers is never held in memory, and its files are linked into --to
    where possible. The import compares each block and the logits with PyTorch's, and
    writes nothing if the logits differ by more than a thousandth of the largest one.
    It then says whether the model can be cut into stages.
    """
    # The libraries import modules until the very end, and tracing creates millions of
    # objects. Arrays are freed without the collector, since they are in no cycles.
    with freeze_imports():
        # Deferred so that `diamondc --help` does not import JAX.
        from diamond.runtime.extensions.external_models.imported.importing import (
            import_folder,
            import_from_hub,
        )

        settings = f"folder = {json.dumps(str(to), ensure_ascii=False)}"
        if _is_on_hub(folder):
            from diamond.runtime.extensions.external_models.hub.client import (
                resolve_model,
            )

            model = resolve_model(str(folder), click.echo)
            data = import_from_hub(model, to, click.echo, **choices)
            settings += f'; source = "{model}"'
        else:
            data = import_folder(folder, to, click.echo, **choices)
    click.echo("in a scheme in the current folder, write:")
    click.echo(f"  model imported {{ {settings} }}\n  {data}")


def _is_on_hub(folder: Path) -> bool:
    # A folder that is named after a commit is Diamond's own, and may lack the weights.
    is_pinned = parse_hub_model(str(folder)) is not None
    return is_pinned or (is_hub_name(str(folder)) and not os.path.lexists(folder))
