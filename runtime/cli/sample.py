"""`diamondc sample`: generates text with the language model of a training run.

This module only defines the command line. `runtime.inference.sample` restores the model
from the run directory and yields the text incrementally, so that it can be streamed.
"""

from pathlib import Path

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.plugin import plugins


@click.command(
    epilog=options.format_examples(
        'diamondc sample runs/text --prompt "def "',
        "diamondc sample runs/text --tokens 500 --temperature 0.7 --seed 1",
    )
)
@click.argument("run", type=options.LocalPath(file_okay=False))
@click.option("--prompt", default="\n", help="Text to continue; by default, a newline.")
@click.option(
    "--tokens",
    "num_tokens",
    type=click.IntRange(min=1),
    default=200,
    show_default=True,
    metavar="N",
    help="Maximum number of tokens to generate.",
)
@click.option(
    "--temperature",
    type=click.FloatRange(min=0),
    default=1.0,
    show_default=True,
    help="Softmax temperature; 0 selects greedy decoding.",
)
@click.option("--seed", type=int, default=0, show_default=True)
@plugins
def sample(
    run: Path, prompt: str, num_tokens: int, temperature: float, seed: int
) -> None:
    """Generate text with a trained transformer.

    The run must have been trained on `data text`, or have started from a pretrained
    model with a tokenizer. The prompt and its continuation are streamed to stdout.
    Generation stops at the data's `separator` or that model's end token.
    """
    # Deferred so that `diamondc --help` does not import JAX.
    from diamond.runtime.inference.sample import sample_text

    chunks = sample_text(run, prompt, num_tokens, temperature=temperature, seed=seed)
    for chunk in chunks:
        click.echo(chunk, nl=False)
    click.echo()
