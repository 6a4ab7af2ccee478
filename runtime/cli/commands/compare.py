"""`diamondc compare`: compares schemes by their communication, or by training them.

`compare_costs` ranks schemes by their plans. With `--steps` or `--to`,
`compare_training` trains them.
"""

import math
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary import Link
from diamond.dsl.vocabulary.evaluation import Best
from diamond.dsl.vocabulary.phases import Rounds
from diamond.runtime.cli import options
from diamond.runtime.cli.commands.plot import prepare_chart
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.output import print_diagnostics
from diamond.runtime.cli.plugin import PLUGIN_FILES_KEY, plugins
from diamond.runtime.cli.process import hosts, process_options
from diamond.runtime.failures import InvalidSchemeError

if TYPE_CHECKING:
    from diamond.compiler.cost.machine import Engine
    from diamond.runtime.tools.comparison.curves import Target


def _parse_length(
    context: click.Context, option: click.Parameter, text: str | None
) -> int | None:
    if text is None:
        return None
    number, num_units = re.subn(r"\s*rounds?$", "", text)
    count: int = click.IntRange(min=1)(number, option, context)
    return Rounds(count) if num_units else count


def _parse_target(
    context: click.Context, parameter: click.Parameter, text: str | None
) -> "Target | None":
    """Click callback that reads `loss=1.8`, or `bleu>=30` with its direction.

    A name alone gives an infinite value, which training replaces.
    """
    if text is None:
        return None
    match = re.fullmatch(r"\s*([A-Za-z_][\w/]*)\s*(?:([<>]?)=(.+))?", text, re.ASCII)
    try:
        value = float(match[3] or 0) if match else math.nan
    except ValueError:
        value = math.nan
    if match is None or not math.isfinite(value):
        raise click.BadParameter(
            f"`{text}` is not of the form METRIC=NUMBER, as in loss=1.8 or accuracy=0.9"
        )
    metric, sign = match[1], match[2]
    if metric == "accuracy" and value > 1:
        raise click.BadParameter(f"an accuracy is at most 1: write {value / 100:g}")

    with freeze_imports():
        from diamond.runtime.tools.comparison.curves import make_target

    better = {">": "higher", "<": "lower"}.get(sign)
    return make_target(Best(metric=metric, better=better), value if match[3] else None)


def parse_sweeps(
    context: click.Context, parameter: click.Parameter, texts: tuple[str, ...]
) -> list[list[str]]:
    """Click callback that expands each `--try a=1,2` to `["a=1", "a=2"]`."""
    sweeps = []
    for text in texts:
        path, equals_sign, values = text.partition("=")
        if not equals_sign:
            raise click.BadParameter(f"`{text}` is not of the form PATH=VALUE,VALUE")
        sweeps.append([f"{path}={value}" for value in split_values(values)])
    return sweeps


def split_values(text: str) -> Iterator[str]:
    """Splits `text` at the commas that are outside of brackets and quotes.

    Example:
        >>> list(split_values("int8, local(every = 2, delay = 1),none"))
        ['int8', 'local(every = 2, delay = 1)', 'none']
    """
    depth, value = 0, ""
    # A token is either an entire quoted string or a single character.
    for token in re.findall(r'"[^"]*"|.', text, re.DOTALL):
        if token in "([":
            depth += 1
        elif token in ")]":
            depth -= 1
        if token == "," and depth == 0:
            yield value.strip()
            value = ""
        else:
            value += token
    yield value.strip()


def parse_link(text: str) -> Link:
    """Parses `--link` by embedding it in the `hardware` block of a dummy scheme."""
    from diamond.dsl.load import load_text

    try:
        scheme, _ = load_text(
            f"mesh {{ host = 2 }}\nreplicas over host {{ }}\n"
            f"hardware {{\n  link host = {text}\n}}",
            "--link",
        )
    except SchemeError as error:  # Its diagnostics would show the dummy.
        first = error.diagnostics[0]
        hint = f" ({first.help})" if "did you mean" in (first.help or "") else ""
        raise InvalidSchemeError(
            f"--link cannot read `{shorten(text)}`{hint}: write a bandwidth and "
            'perhaps a latency, such as "50 Mbit/s, 20 ms"'
        ) from error
    return scheme.hardware[0]


@click.command(
    epilog=options.format_examples(
        "diamondc compare my.diamond other.diamond",
        "diamondc compare my.diamond --try replicas.host.compression=int8,powersgd",
        'diamondc compare my.diamond --link "50 Mbit/s, 20 ms" \\',
        '    --try "replicas.host.consistency=local(every=10),local(every=100)"',
        "diamondc compare my.diamond --try replicas.host=ddp,fedavg,sgp \\",
        "    --steps 500 --plot curves.png",
        "diamondc compare my.diamond --plain --to loss",
        "diamondc compare my.diamond other.diamond --to loss=1.8 --seeds 3",
        "diamondc compare my.diamond other.diamond --to accuracy=0.95 \\",
        "    --tune train.optimizer.lr=0.001,0.003,0.01",
        "diamondc compare *.diamond --plot costs.png",
        "diamondc compare *.diamond --format json | jq .[0].file",
    )
)
@options.scheme_files
@click.option(
    "--try",
    "sweeps",
    metavar="PATH=VALUE,..",
    multiple=True,
    callback=parse_sweeps,
    help="Also compare variants of each scheme with these values. If repeated, all "
    "combinations are compared. replicas.AXIS takes the names of presets.",
)
@click.option(
    "--only-tried",
    is_flag=True,
    help="Compare only the variants of --try, without each scheme as it is written.",
)
@click.option(
    "--plain",
    is_flag=True,
    help="Compare with the first scheme made synchronous and uncompressed.",
)
@click.option(
    "--engine",
    type=click.Choice(["mesh", "actors"]),
    # The mesh engine alone can run every algorithm, and it is what `run` uses.
    default="mesh",
    show_default=True,
    help="Estimate the times of all schemes for this engine.",
)
@click.option(
    "--link",
    "link_text",
    metavar="LINK",
    help='The network between the outermost replicas, such as "50 Mbit/s, 20 ms".',
)
@click.option(
    "--plot",
    "plot_path",
    type=options.LocalPath(dir_okay=False),
    metavar="FILE",
    help="Also plot the costs, or the curves of --steps or --to: .png, .pdf or .svg.",
)
@click.option(
    "--over",
    type=click.Choice(["steps", "bytes", "time"]),
    multiple=True,
    help="What the curves are drawn over; repeat it for several panels. By default, "
    "all three with --steps, and the time with --to.",
)
@click.option(
    "--csv",
    "csv_path",
    type=options.LocalPath(dir_okay=False),
    metavar="FILE",
    help="With --steps or --to: also write a row for each evaluation, with the varied "
    "settings, the costs, the training loss and all held-out metrics.",
)
@click.option(
    "--steps",
    callback=_parse_length,
    metavar="N",
    help="Train each scheme for this many steps, or rounds as in '20 rounds', and "
    "compare the held-out quality.",
)
@click.option(
    "--metric",
    metavar="NAME",
    help="With --steps: the metric that is shown, and by which --tune chooses; by "
    "default, the loss. training_loss needs no held-out data.",
)
@click.option(
    "--to",
    "target",
    metavar="METRIC[=VALUE]",
    callback=_parse_target,
    help="Train each scheme until this held-out quality, such as loss=1.8 or "
    "accuracy=0.95. The name decides the direction, unless you write <= or >=. "
    "Without a value, it is what the first scheme has after half of its steps.",
)
@click.option(
    "--seeds",
    "num_seeds",
    # More seeds would include the one that --tune keeps for itself (`TUNING_SEED`).
    type=click.IntRange(min=1, max=1000),
    default=3,
    show_default=True,
    metavar="N",
    help="Trainings of each scheme. One gives no spread and no verdict.",
)
@click.option(
    "--tune",
    "tuning",
    metavar="PATH=VALUE,..",
    multiple=True,
    callback=parse_sweeps,
    help="Search these values of a hyperparameter on a separate seed, and compare each "
    "scheme at its best value. If repeated, all combinations are tried. A scheme skips "
    "the paths that it does not have.",
)
@click.option(
    "--journal",
    "journal_path",
    type=options.LocalPath(dir_okay=False),
    metavar="FILE",
    help="The file that keeps finished trainings, which are not repeated; "
    "by default, runs/compare.jsonl.",
)
@options.trial_devices
@options.data_root
@options.overrides
@plugins
@options.output_format
@hosts
@process_options
def compare(
    files: tuple[str, ...],
    sweeps: list[list[str]],
    only_tried: bool,
    plain: bool,
    engine: "Engine",
    link_text: str | None,
    plot_path: Path | None,
    over: tuple[str, ...],
    csv_path: Path | None,
    steps: int | None,
    metric: str | None,
    target: "Target | None",
    num_seeds: int,
    tuning: list[list[str]],
    journal_path: Path | None,
    num_devices: int | None,
    data_root: str | None,
    overrides: tuple[str, ...],
    output_format: str,
    **process: Any,
) -> int:
    """Compare schemes by their traffic, or by training them.

    By default, nothing is trained, and the figures are the estimates of `explain`.
    They are the bytes that a device sends per step over the outermost replica axis,
    their ratio to an uncompressed all-reduce at every step, the communication time over
    all axes, the time of a step if a scheme names a `device`, and the memory per
    device. Rows are sorted by communication time, or by bytes if a link is unknown.

    With --steps, each scheme trains for that many steps. The table shows the held-out
    loss with its spread over seeds, the bytes and the estimated time.

    With --to, each scheme trains for at most `train.steps`. The table shows the steps,
    bytes, estimated time and money to that quality, with intervals over seeds and a
    verdict against the first scheme.

    Each training uses all --hosts. Variants that cannot run are listed and left out.
    """
    context = click.get_current_context()
    given = {
        option.name: option.opts[0]
        for option in context.command.params
        if context.get_parameter_source(option.name or "") != ParameterSource.DEFAULT
    }
    for name in (
        "num_seeds",
        "tuning",
        "journal_path",
        "num_devices",
        "over",
        "csv_path",
        *process,
    ):
        if name in given and target is None and steps is None:
            raise click.UsageError(
                f"{given[name]} needs a target, as in --to loss=1.8, or --steps"
            )
    if steps and target:
        raise click.UsageError(
            "choose --steps or --to; to limit the latter, use --set train.steps=N"
        )
    if metric and not steps:
        raise click.UsageError("--metric needs --steps")
    if only_tried and not sweeps:
        raise click.UsageError("--only-tried needs --try")
    if over and not plot_path:
        raise click.UsageError("--over needs a picture, as in --plot curves.png")
    link = None if link_text is None else parse_link(link_text)
    if plot_path:
        with freeze_imports():
            plot_path = prepare_chart(plot_path, "compare")

    from diamond.runtime.tools.comparison.variants import VariantLoader, list_variants

    variants = list_variants(files, sweeps, plain, as_written=not only_tried)
    loader = VariantLoader(print_diagnostics, overrides, link=link, steps=steps)
    if target is None and steps is None:
        from diamond.runtime.cli.compare_costs import compare_costs

        return compare_costs(
            variants,
            loader,
            data_root=data_root,
            engine=engine,
            plot_path=plot_path,
            output_format=output_format,
        )

    with freeze_imports():
        from diamond.runtime.cli.compare_training import compare_training
        from diamond.runtime.tools.comparison.curves import make_target

    return compare_training(
        variants,
        loader,
        data_root=data_root,
        engine=engine,
        target=target or make_target(Best(metric=metric or "loss")),
        num_seeds=num_seeds,
        num_devices=num_devices,
        tuning=tuning,
        journal_path=journal_path,
        plugin_files=context.meta[PLUGIN_FILES_KEY],
        process=process,
        output_format=output_format,
        plot_path=plot_path,
        over=over,
        csv_path=csv_path,
    )
