"""`diamondc replay`."""

import sys
from pathlib import Path

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import load_scheme


@click.command(
    epilog=options.examples("diamondc replay my.diamond --out runs/my"),
)
@options.scheme_file
@options.out
@options.overrides
@plugins
def replay(file: str, out: Path | None, overrides: tuple[str, ...]) -> int:
    """Train again as the members of an earlier run did.

    A run of launch --engine actors depends on who was late or lost, and when. Its log
    has that, and this command follows it in one process, with all losses and newcomers.
    It exits with 0 if the last checkpoint is the same, bit for bit, and with 3 if not.
    """
    scheme, _ = load_scheme(file, overrides, quietly=True)

    from diamond.runtime import devices
    from diamond.runtime.bar import open_progress
    from diamond.runtime.failures import RunFailed
    from diamond.runtime.islands.launch import make_rules
    from diamond.runtime.islands.replay import replay as replay_run
    from diamond.runtime.training.run_folder import RunFolder
    from diamond.runtime.training.session import mesh_size, open_session

    folder = Path("runs") / scheme.name if out is None else out
    devices.prepare_devices(mesh_size(scheme), precision=scheme.train.precision)
    session = open_session(scheme, Path(file).parent, engine=None)
    with open_progress(sys.stderr).busy("replaying"):
        result = replay_run(session, make_rules(scheme), RunFolder(folder))
    text = f"{result.num_events:,} messages, {result.num_losses} losses"
    if result.differing:
        raise RunFailed(
            f"step {result.step:,} after {text}: {', '.join(result.differing)} differ"
        )
    click.echo(f"{text}: step {result.step:,} is equal bit for bit")
    return 0
