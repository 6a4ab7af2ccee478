"""`diamondc sample`."""

from pathlib import Path

import click

from diamond.runtime.cli import options


@click.command(
    epilog=options.format_examples(
        'diamondc sample runs/text --prompt "def "',
        "diamondc sample runs/text --tokens 500 --temperature 0.7 --seed 1",
    )
)
@click.argument("run", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--prompt", default="\n", help="The text to go on from; by default, a new line."
)
@click.option(
    "--tokens",
    type=click.IntRange(min=1),
    default=200,
    show_default=True,
    metavar="N",
    help="How many tokens to write.",
)
@click.option(
    "--temperature",
    type=click.FloatRange(min=0),
    default=1.0,
    show_default=True,
    help="Lower ones make likely tokens likelier; 0 always takes the most likely one.",
)
@click.option("--seed", type=int, default=0, show_default=True)
def sample(run: Path, prompt: str, tokens: int, temperature: float, seed: int) -> int:
    """Write text with the transformer of a run.

    The run was trained on `data text`. The text is written to stdout as it is drawn,
    after the prompt, up to the end of a document if the data has a `separator`.
    """
    from diamond.runtime.inference.sample import sample_text

    parts = sample_text(run, prompt, tokens, temperature=temperature, seed=seed)
    for part in parts:
        click.echo(part, nl=False)
    click.echo()
    return 0
