"""`diamondc join`: takes part in a run between several holders of data.

Each holder is a *site*, and connects to a coordinator that runs `diamondc serve`. The
coordinator sends the *scheme*, the declaration of the run. This module checks the
scheme against the site's *policy*, its limits on what may leave it, and asks the user
for consent. `runtime/federation/site/join.py` does the rest.
"""

import contextlib
import getpass
import os
import platform
import shlex
import sys
import textwrap
from functools import partial
from pathlib import Path

import click

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.base.storage.sites import LIST_FILE
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.system.stop_signals import raise_on_stop_signals
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.guard import exit_with_failure
from diamond.runtime.cli.join_line import PROGRAM, format_program
from diamond.runtime.cli.next_steps import print_next_steps
from diamond.runtime.cli.output import print_note
from diamond.runtime.cli.own_site import PARENT_ENV, name_site_directory
from diamond.runtime.cli.plugin import PLUGIN_FILES_KEY, plugins
from diamond.runtime.cli.scheme import (
    find_policy_violations,
    key_by_ledger,
    load_policy,
)
from diamond.runtime.cli.site_data import site_data
from diamond.runtime.cli.upload_limit import upload_limit
from diamond.runtime.devices import choose_heap
from diamond.runtime.failures import SetupError
from diamond.runtime.gpus import PREALLOCATE_ENV, claim_gpu_memory

MAX_MAIL_BYTES = 2**20
# The audit log records in these words how a consent was given.
ASKED, BY_FLAG = "at a terminal", "with --yes"
_TAKE_PART = "take part?"
_POLICY_WARNING = "without --policy, this site accepts any scheme"
# A policy would refuse a pipeline, so its site must not be advised to get one.
_STAGE_WARNING = (
    "no policy can limit what a stage sends, and this site accepts any scheme: take "
    "part only if the coordinator and all sites may see the data"
)


@click.command(
    epilog=options.format_examples(
        "diamondc join INVITATION --policy policy.diamond",
        "diamondc join INVITATION --policy policy.diamond --dry-run",
        "diamondc join INVITATION --upload-limit 16Mbit/s",
    )
)
@click.argument("invitation")
# A mail program may break an invitation into several words, which `rest` collects.
@click.argument("rest", nargs=-1, metavar="")
@click.option(
    "--coordinator",
    metavar="HOST:PORT",
    help="The coordinator's new address, if the one in the invitation no longer leads "
    "to it. The run directory remembers it.",
)
@options.policy
@site_data
@options.out
@options.data_root
@options.served_branch_from
@click.option(
    "--yes",
    "agrees",
    is_flag=True,
    help="Agree to what the site will send, without being asked. Without a "
    "terminal, `join` needs this unless an earlier consent covers the run.",
)
@click.option("--agreed-by", metavar="NAME", help="Who agrees, for `diamondc audit`.")
@click.option(
    "--dry-run", is_flag=True, help="Show the scheme and what it would send, and exit."
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="As a stage of a pipeline, open this port, so that neighbors can bypass the "
    "coordinator; 0.0.0.0 as HOST means all of this machine's addresses.",
)
@click.option(
    "--address",
    metavar="HOST:PORT",
    help="Where the neighbors find that port; by default, the address of --listen.",
)
@click.option(
    "--relay-only",
    is_flag=True,
    help="Connect only to the coordinator, even if a neighbor offers an address.",
)
@click.option(
    "--answer/--no-answer",
    default=None,
    help="Whether this stage of a language model computes for `diamondc sample` at the "
    "coordinator. By default it does, unless it has agreed to this run without that.",
)
@upload_limit
@options.heartbeat
@options.profile
@plugins
@options.output_format
def join(
    invitation: str,
    rest: tuple[str, ...],
    coordinator: str | None,
    policy_file: str | None,
    descriptions: Descriptions | None,
    out: Path | None,
    data_root: str | None,
    branch_from: Path | None,
    agrees: bool,
    agreed_by: str | None,
    dry_run: bool,
    listen: str | None,
    address: str | None,
    relay_only: bool,
    answer: bool | None,
    upload_limit: float,
    heartbeat_timeout: int,
    profile: bool,
    output_format: str,
) -> None:
    """Train as one site of a served run, even behind NAT.

    INVITATION is the code that `serve` or `invite` printed, or a file that contains it.
    Run the command in the folder that has any data or local model of this site.
    The site receives a scheme and no program, and opens no port without --listen. It
    shows what it will send, and sends nothing that the scheme does not call for or that
    --policy forbids.

    A site that is a whole replica trains on its own data, and has the model in its run
    directory at the end.

    A site that is a stage of a pipeline holds only its part, and the coordinator gets
    the model. Only site 0 needs data, or under a `quorum` or `partition = files` the
    first site of each replica. The tokens and activations go to the other sites and
    reveal the text, so --policy refuses such a scheme. One Ctrl-C has all stages save
    first, unless a `quorum` trains on.

    A broken connection is dialed again, and the same command resumes after a restart.
    Either way, a large transfer resumes where it broke. Requires the extra `sites`.
    """
    from diamond.runtime.federation.network.addresses import (
        describe_route,
        parse_address,
    )
    from diamond.runtime.federation.network.extra import require_extra
    from diamond.runtime.federation.network.invitation import read_invitation

    require_extra()
    from diamond.runtime.base.console.progress_bar import open_progress
    from diamond.runtime.federation.network.peers import choose_port

    if parent_pid := os.environ.get(PARENT_ENV):
        from diamond.runtime.base.processes.peer_failure import die_with_parent

        die_with_parent(int(parent_pid))
    if address is not None and listen is None:
        raise click.UsageError("--address needs --listen, which opens the port")
    if relay_only and listen is not None:
        raise click.UsageError("--relay-only rules out --listen: omit one of them")
    port = None if listen is None else choose_port(listen, address)
    # The argument names a file, such as a saved mail, or else is the invitation itself.
    with contextlib.suppress(OSError), Path(invitation).open("rb") as mail:
        invitation = mail.read(MAX_MAIL_BYTES).decode(errors="replace")
    invitation = " ".join([invitation, *rest])
    invited = read_invitation(invitation)
    target = parse_address(coordinator or invited.address)
    if target.is_wildcard or not target.port:
        raise click.UsageError("--coordinator needs the address that `serve` has named")
    name = invited.name
    if invited.site_name:
        print_note(f"this invitation is for {invited.site_name}")
    if not parent_pid and (program := format_program()) != PROGRAM:
        # A wrapped command could not be pasted.
        click.echo(f"where a message says `{PROGRAM}`, type: {program}", err=True)
    print_note(f"connecting to {target} {describe_route(target)}")
    policy = load_policy(policy_file)
    progress = open_progress(sys.stderr)
    with progress.show_idle(lambda: "starting"), freeze_imports():
        from diamond.runtime.cli.result import print_result
        from diamond.runtime.federation.disclosure.stages import DATA_IS_READ
        from diamond.runtime.federation.disclosure.summary import NO_DATA
        from diamond.runtime.federation.messages.protocol import (
            DeclinedError,
            digest_plugins,
        )
        from diamond.runtime.federation.site.compilation_cache import keep_compiled
        from diamond.runtime.federation.site.consent import ONLY_DOWNLOAD, Earlier
        from diamond.runtime.federation.site.join import join_run
        from diamond.runtime.federation.site.state import JoinOptions

    run_dir = out or _choose_run_directory(name, invited.site)

    def ask_consent(text: str, earlier: Earlier, summary: str) -> str | None:
        """Shows what will be sent, and returns how the site has agreed to it.

        The result is None if an earlier consent already covers it.
        """
        with progress.pause():
            if dry_run:
                click.echo(f"{text}\n\n{summary}".rstrip())
                raise DeclinedError
            # Under `serve --site`, the scheme is the user's own.
            if not (earlier.covers or parent_pid):
                click.echo(f"\n{summary}" if summary else text, err=True)
            is_stage = DATA_IS_READ in text
            # A stage can only decline, so one that has agreed is not warned again.
            is_settled = NO_DATA in summary or (is_stage and earlier.covers)
            is_download = text.endswith(ONLY_DOWNLOAD)
            if policy is None and not (is_settled or is_download or parent_pid):
                print_note(as_warning(_STAGE_WARNING if is_stage else _POLICY_WARNING))
            if earlier.covers:
                return None
            question = "download?" if is_download else _TAKE_PART
            details = text if summary else ""
            how = BY_FLAG if agrees else _ask(earlier.how, details, question)
            if summary or (parent_pid and not is_download):
                command = shlex.join(["diamondc", "audit", str(run_dir)])
                print_note(f"the full statement: {command}")
            if summary and not parent_pid:
                print_note("to take a break, press Ctrl-C; the same command resumes")
            return how

    plugin_files = click.get_current_context().meta[PLUGIN_FILES_KEY]

    def show_next_steps() -> None:
        if not parent_pid:
            print_next_steps(run_dir, plugin_files)

    join_options = JoinOptions(
        root=Path(),
        run_dir=run_dir,
        load=partial(_load_served_scheme, policy=policy),
        ask_consent=ask_consent,
        policies=key_by_ledger(policy, policy_file),
        plugins=digest_plugins(plugin_files),
        timeout=heartbeat_timeout,
        who=f"{agreed_by} as {_name_account()}" if agreed_by else _name_account(),
        descriptions=descriptions,
        data_root=data_root,
        branch_from=branch_from,
        profiles=profile,
        port=port,
        is_relayed=relay_only,
        answers=answer,
        on_staying=show_next_steps,
        force_exit=exit_with_failure,
        upload_limit=upload_limit,
        coordinator=str(target) if coordinator else None,
    )
    _claim_memory(target.is_loopback)
    # The other sites go on without this one, and it catches up when it returns. So a
    # stop signal ends it at once, without a checkpoint.
    stopping = raise_on_stop_signals("stopped; the same command joins again")
    try:
        with (
            stopping,
            progress.show_idle(lambda: "still running"),
            keep_compiled(run_dir, progress.note),
        ):
            result, num_bytes = join_run(invitation, name, join_options, progress)
    except DeclinedError:
        if not dry_run:
            raise
        print_note("nothing about the data was sent; to take part, join again")
        return
    print_note(
        f"up to {format_bytes(num_bytes)} have left this site during the run, with "
        "headers, handshakes and heartbeats"
    )
    print_result(name, result, {}, output_format)
    show_next_steps()


def _choose_run_directory(name: str, site: int) -> Path:
    """Returns `runs/NAME`, or a directory beside it if a coordinator has that one."""
    usual = Path("runs") / name
    beside = name_site_directory(usual, site)
    if (usual / "sites" / LIST_FILE).exists():
        return beside
    # The coordinator may have moved to another machine since.
    return beside if beside.is_dir() and not usual.exists() else usual


def _claim_memory(is_local: bool) -> None:
    """Sets up the heap, and reserves a GPU unless the coordinator `is_local`."""
    choose_heap()
    claim_gpu_memory()
    # Only sites on this machine can reach such an address, and they may share a GPU.
    # Memory that is taken gradually fragments, so other sites take theirs at once.
    if is_local:
        os.environ.setdefault(PREALLOCATE_ENV, "false")


def _confirm(details: str, question: str = _TAKE_PART) -> bool:
    """Asks a question, and shows any `details` on request."""
    if not details:
        return click.confirm(f"\n{question}", err=True)
    question = f"\n{question} [y/N, or d for the details]"
    while True:
        answer = click.prompt(question, default="n", show_default=False, err=True)
        match answer.strip().lower():
            case "y" | "yes":
                return True
            case "n" | "no":
                return False
            case "d" | "details":
                click.echo(_wrap_lines(details), err=True)


def _wrap_lines(text: str) -> str:
    """Breaks long lines between words, and indents the rest below its beginning."""
    lines = []
    for line in text.splitlines():
        indent = " " * (len(line) - len(line.lstrip()) + 2)
        wrapper = textwrap.TextWrapper(
            80, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
        )
        lines.append(wrapper.fill(line))
    return "\n".join(lines)


def _ask(earlier_how: str | None, details: str = "", question: str = _TAKE_PART) -> str:
    """Returns how the site agrees without --yes, or raises `DeclinedError`."""
    from diamond.runtime.federation.messages.protocol import DeclinedError

    if sys.stdin is not None and sys.stdin.isatty():
        if not _confirm(details, question):
            raise DeclinedError("declined; nothing about the data was sent")
        return ASKED
    # Without a terminal, as when a service starts `join`, nobody has seen the question.
    reason = "this needs consent, and there is no terminal to ask in"
    if earlier_how:
        reason = (
            "this differs from what the site has agreed to, and none of it was sent"
        )
    raise DeclinedError(f"{reason}: join in a terminal, or with --yes")


def _name_account() -> str:
    """Returns `user@host`, which the audit log records as who has agreed."""
    user = str(os.getuid())
    with contextlib.suppress(KeyError, OSError):  # A container's user may have no name.
        user = getpass.getuser()
    return f"{user}@{platform.node()}"


def _load_served_scheme(text: str, policy: Policy | None) -> Scheme:
    """Returns the scheme, or raises `SchemeError` if it is invalid or not allowed."""
    from diamond.dsl.diagnostics.source import Source
    from diamond.dsl.load import load_source

    # The text is shown on a terminal, which escape codes could rewrite.
    if not text.replace("\n", "").isprintable():
        raise SetupError("the coordinator's scheme has control characters")
    source = Source("<the coordinator's scheme>", text)
    scheme, _, source_map = load_source(source, ())
    if violations := find_policy_violations(scheme, source_map, policy):
        raise SchemeError(violations, source)
    return scheme
