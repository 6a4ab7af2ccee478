"""`diamondc serve`: coordinates a run between sites that share only the internet.

A *site* is one holder of data, and connects with `diamondc join`. This module has the
options, and `runtime/federation/coordinator/serve.py` does the work.
"""

import contextlib
import re
import sys
from functools import partial
from pathlib import Path

import click

from diamond.dsl.stand_ins import list_stand_ins
from diamond.dsl.support import (
    check_option_support,
    check_served_support,
    choose_served_runner,
)
from diamond.runtime.base.storage.run_layout import split_checkpoint
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.next_steps import print_next_steps
from diamond.runtime.cli.own_site import OwnSite, name_site_directory
from diamond.runtime.cli.plugin import PLUGIN_FILES_KEY, plugins
from diamond.runtime.cli.scheme import load_scheme
from diamond.runtime.failures import InvalidSchemeError, SetupError


def _parse_step_ranges(
    context: click.Context, parameter: click.Parameter, values: tuple[str, ...]
) -> list[StepRange]:
    """Converts the values of `--give-up`."""
    ranges = []
    for value in values:
        match = re.fullmatch(r"([0-9]{1,12})-([0-9]{1,12})", value)
        if not match or int(match[1]) > int(match[2]):
            raise click.BadParameter(
                "give the first and the last step that `serve` has named, as in 36-40"
            )
        ranges.append(StepRange(int(match[1]), int(match[2])))
    return ranges


@click.command(
    epilog=options.format_examples(
        "diamondc serve study.diamond --listen 0.0.0.0:8443 --out runs/study",
        "diamondc serve crew.diamond --listen 0.0.0.0:8443 --site 0",
        "diamondc serve study.diamond --listen 0.0.0.0:8443 --min-sites 3",
    )
)
@options.scheme_file
@click.option(
    "--listen",
    required=True,
    metavar="HOST:PORT",
    help="Address of the one port that the sites connect to; 0.0.0.0 as HOST means all "
    "of this machine's addresses. 0 as PORT means the run's earlier port, or else any "
    "free one.",
)
@click.option(
    "--address",
    metavar="HOST:PORT",
    help="Where the invitations say that this machine is, such as a public name or its "
    "address in a VPN; by default, that of --listen, or the host name for 0.0.0.0.",
)
@click.option(
    "--site",
    type=click.IntRange(min=0),
    metavar="N",
    help="Also train as site N, without being asked for consent, on the files beside "
    "the scheme. Its run directory is that of --out with -siteN appended. For an "
    "option such as --policy, run `join` beside this command instead.",
)
@options.out
@options.served_branch_from
@click.option(
    "--change",
    is_flag=True,
    help="Resume even if the learning rate, clipping, loss, average or exchanges have "
    "changed, or the data of a pipeline, whose epochs then count anew. "
    "The changes are logged in metrics.jsonl. Waiting sites follow a lower "
    "rate by themselves, and have to join and agree again for anything else.",
)
@click.option(
    "--give-up",
    "given_up",
    multiple=True,
    callback=_parse_step_ranges,
    metavar="FIRST-LAST",
    help="Accept the loss of these saved steps, if the run cannot resume from them. "
    "`serve` names the value whenever it waits for that. May be repeated.",
)
@click.option(
    "--hosts",
    "num_hosts",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of sites: the replicas, or the stages of all replicas of a pipeline; "
    "by default, as the run was last served, or else the size of the outermost axis.",
)
@click.option(
    "--min-sites",
    type=click.IntRange(min=1),
    metavar="N",
    help="Fewest sites with which training starts and continues. By default, it starts "
    "with all, and continues with a majority, or among stages with the replicas of any "
    "`quorum`.",
)
@click.option(
    "--refit",
    is_flag=True,
    help="Fit a finished regression, or another model of summary statistics, again on "
    "the sites' present rows.",
)
@click.option(
    "--rebuild",
    is_flag=True,
    help="Take over a run whose coordinator has lost its directory. Invite each site "
    "again, and have it join with its old --out, where sites/served.diamond has the "
    "scheme. Here, --out may be a copy of the lost directory without its sites/. Once "
    "the run is rebuilt, this option has no effect.",
)
@options.heartbeat
@click.option(
    "--patience",
    type=click.FloatRange(min=0, min_open=True),
    default=3600,
    show_default=True,
    metavar="SECONDS",
    help="Time after which a connected site is dropped, if it owes an answer and no "
    "message to or from it makes progress.",
)
@click.option(
    "--copy-every",
    type=click.IntRange(0, 10**6),
    default=0,
    metavar="MINUTES",
    help="Least time between two checkpoint copies of a pipeline's stages. This spares "
    "the sites' uploads, but a lost disk costs more steps. By default, each copy "
    "follows the last as soon as there is a newer checkpoint.",
)
@click.option(
    "--stay",
    is_flag=True,
    help="Keep the stages of a language model after the last step, so that they answer "
    "`diamondc sample` until Ctrl-C. For a run that has ended, the sites join again.",
)
@options.overrides
@plugins
@options.output_format
@options.tensorboard
def serve(
    file: str,
    listen: str,
    address: str | None,
    site: int | None,
    out: Path | None,
    branch_from: Path | None,
    change: bool,
    given_up: list[StepRange],
    num_hosts: int | None,
    min_sites: int | None,
    refit: bool,
    rebuild: bool,
    heartbeat_timeout: int,
    patience: float,
    copy_every: int,
    stay: bool,
    overrides: tuple[str, ...],
    output_format: str,
    tensorboard: bool,
) -> None:
    """Coordinate training or federated learning over the internet.

    The sites are the replicas or stages of the outermost mesh axis. On a terminal, this
    command shows a `diamondc join` for each. Otherwise, use `diamondc invite`. This
    machine needs one open port, and without --site neither data nor a GPU.

    If that axis has replicas (data parallelism), each site trains the whole model on
    its own data. This machine sees their updates, unless the scheme masks them.

    If that axis has a `pipeline`, site i is stage i, and holds only its part of the
    model. This machine relays the tokens and activations, so it sees the data. It also
    keeps a checkpoint copy of the stages, from which a lost site is replaced.

    For replicas of a pipeline, let --hosts count the stages of all replicas. With S
    stages, site r * S + s is stage s of replica r. Otherwise each site holds a whole
    pipeline.

    Ctrl-C has the sites save, and stops. After that or a crash, the same command
    resumes, and the sites return by themselves. The exit code is 0 only if the model
    has arrived here. Requires the extra `sites`.
    """
    from diamond.runtime.core.training.saving.run_directory import open_run
    from diamond.runtime.federation.network.extra import require_extra

    require_extra()
    from diamond.runtime.base.console.progress_bar import open_progress
    from diamond.runtime.federation.network.addresses import Address, parse_address
    from diamond.runtime.tools.monitoring.live import describe_awaited

    scheme, source_map = load_scheme(file, overrides)
    runner = choose_served_runner(scheme, num_hosts)
    with source_map.locate_errors():
        check_served_support(scheme, runner, InvalidSchemeError, SetupError)
    check_option_support(options.list_given_options(), runner, SetupError)
    run_dir = out or Path("runs") / scheme.name
    progress = open_progress(sys.stderr)
    for text in list_stand_ins(scheme, runner):
        progress.note(text)
    own_site = None
    if site is not None:
        arguments = _list_site_arguments(
            site,
            root=Path(file).parent,
            run_dir=run_dir,
            branch_from=branch_from,
            heartbeat_timeout=heartbeat_timeout,
        )
        is_local = parse_address(address or listen).is_loopback
        own_site = OwnSite(site, arguments, progress.note, may_share_gpu=is_local)
    has_invited = False

    def invite_sites(listening: Address) -> None:
        nonlocal has_invited
        if has_invited:  # The port is opened anew whenever a site has paused the run.
            return
        has_invited = True
        if own_site:
            own_site.start(
                invitations.invite_own_site(run_dir, own_site.site, listening)
            )
        with progress.pause():
            lines = invitations.describe_invitations(
                run_dir, own_site=site, address=address, is_terminal=sys.stderr.isatty()
            )
            for line in lines:
                click.echo(line, err=True)  # A wrapped command could not be pasted.

    # The directory is taken before the slow imports, because `diamondc invite` waits
    # for as long as this process holds it.
    with (
        source_map.locate_errors(),
        open_run(run_dir, scheme.name) as run,
        progress.show_idle(partial(describe_awaited, run_dir)),
        own_site.supervising() if own_site else contextlib.nullcontext(),
    ):
        from diamond.runtime.cli import invitations

        address = None if address is None else invitations.check_address(address)
        if out is None:
            invitations.warn_of_earlier_run(run_dir, Path(file).parent, progress.note)
        with freeze_imports():
            from diamond.runtime.cli.result import print_result
            from diamond.runtime.federation.coordinator.serve import (
                ServeOptions,
                serve_sites,
            )
            from diamond.runtime.federation.messages.protocol import digest_plugins
            from diamond.runtime.tools.monitoring.tensorboard import (
                tensorboard as open_tensorboard,
            )

        plugin_files = click.get_current_context().meta[PLUGIN_FILES_KEY]
        serve_options = ServeOptions(
            root=Path(file).parent,
            run_dir=run_dir,
            listen=listen,
            num_hosts=num_hosts,
            min_sites=min_sites,
            timeout=heartbeat_timeout,
            patience=patience,
            copy_every=60 * copy_every,
            stays=stay,
            refits=refit,
            rebuilds=rebuild,
            branch_from=branch_from,
            may_change=change,
            given_up=given_up,
            run=run,
            on_listening=invite_sites,
            plugins=digest_plugins(plugin_files),
            log=open_tensorboard(run_dir / "tensorboard") if tensorboard else None,
        )
        study, result = serve_sites(scheme, serve_options, progress)
    print_result(scheme.name, result, study.count_wire_bytes(), output_format)
    print_next_steps(run_dir, plugin_files)


def _list_site_arguments(
    site: int,
    *,
    root: Path,
    run_dir: Path,
    branch_from: Path | None,
    heartbeat_timeout: int,
) -> list[str]:
    """Returns the options of the `join` that `--site` starts."""
    arguments = [
        "--yes",
        "--answer",
        f"--data-root={root}",
        f"--out={name_site_directory(run_dir, site)}",
        f"--heartbeat={heartbeat_timeout}",
    ]
    if branch_from:
        origin, _ = split_checkpoint(branch_from)
        checkpoints = name_site_directory(origin, site) / "checkpoints"
        arguments.append(f"--branch-from={checkpoints / branch_from.name}")
    for plugin in click.get_current_context().meta[PLUGIN_FILES_KEY]:
        arguments.append(f"--plugin={plugin}")
    return arguments
