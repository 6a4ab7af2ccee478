"""Prepares the invitations that `diamondc serve` offers once its port is open.

Whoever reads an invitation can become that site. They are therefore shown only on a
terminal, and a log gets the commands that print them.
"""

import shlex
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from diamond.runtime.base.storage.lock import find_owner
from diamond.runtime.base.storage.sites import peek_at_record
from diamond.runtime.base.storage.steps_at_risk import find_risk
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.cli.join_line import explain_join_lines, format_join_line
from diamond.runtime.cli.own_site import name_site_directory
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network.addresses import Address, parse_address
from diamond.runtime.federation.network.authority import Authority, Move
from diamond.runtime.federation.network.invitation import format_invitation
from diamond.runtime.federation.network.site import find_key

VALID_DAYS = 14


def check_address(text: str) -> str:
    """Returns the value of `--address`, or raises `SetupError` if it leads nowhere."""
    address = parse_address(text)
    # `HOST` is the placeholder in the commands that Diamond suggests.
    if address.is_wildcard or not address.port or text.startswith("HOST:"):
        raise SetupError(
            f"no site can connect to {text}: give --address the name or the address of "
            "this machine as the sites see it, and the port"
        )
    return str(address)


def warn_of_earlier_run(run_dir: Path, root: Path, note: NoteFn) -> None:
    """Warns if a new run begins only because `serve` is started in another folder."""
    if peek_at_record(run_dir):
        return
    for earlier in (root / run_dir, ".." / run_dir):
        if peek_at_record(earlier):
            warning = as_warning(
                "this begins a new run, with new invitations; to go on with the "
                f"earlier one, serve with `--out {shlex.quote(str(earlier))}`"
            )
            note(warning)
            return


def invite_own_site(run_dir: Path, site: int, listening: Address) -> str:
    """Returns the invitation of `serve --site`, which is the same after a restart.

    Raises:
        SetupError: If the run has no such site, or somebody else has its place.
    """
    authority = Authority.open(run_dir)
    invited = authority.offer(site, expires=_choose_expiry())
    site_dir = name_site_directory(run_dir, site)
    is_taken = site in authority.list_enrolled()
    if invited is None or (is_taken and not find_key(invited, [site_dir])):
        subject = f"site {authority.label(site)}"
        problem = f"{subject} was invited separately: check --site, or omit it"
        if invited is not None:
            problem = (
                f"{subject} has joined with another directory than {site_dir}: if you "
                f"have moved or renamed the run, also move the directory whose name "
                f"ends in `-site{site}` there; otherwise check --site, or omit it"
            )
        cost = f"; {risk.describe('it')}" if (risk := find_risk(run_dir)) else ""
        raise SetupError(
            f"{problem}; to have this machine take that site's place, first run "
            f"`diamondc revoke {shlex.quote(str(run_dir))} --site {site}`{cost}"
        )
    # Many routers do not let a home reach its own public address.
    if listening.is_wildcard:
        loopback = "::1" if ":" in listening.host else "127.0.0.1"
        listening = listening._replace(host=loopback)
    return format_invitation(replace(invited, address=str(listening)))


def describe_invitations(
    run_dir: Path, *, own_site: int | None, address: str | None, is_terminal: bool
) -> list[str]:
    """Returns lines that say how each site can join, if it does not know that yet.

    Args:
        run_dir: The coordinator's run directory.
        own_site: The value of `--site`.
        address: The value of `--address`.
        is_terminal: Whether the lines may contain invitations.
    """
    authority = Authority.open(run_dir)
    if address is not None:
        authority.record_address(address)
    enrolled = authority.list_enrolled()
    moves = authority.list_moves()
    lines: list[str] = []
    targets: list[Address] = []
    for site in range(authority.num_sites):
        if site == own_site:
            continue
        if site in moves:
            lines.append(_describe_move(authority.label(site), moves[site]))
        if site in enrolled:
            lines += _warn_of_idle_site(run_dir, site)
            # The same invitation with the new address keeps the site's key.
            is_offered = site in moves and is_terminal
            if is_offered and (invited := authority.offer(site, _choose_expiry())):
                code = format_invitation(invited)
                lines.append("or send it this privately, to run in the same folder:")
                line = format_join_line(code, run_dir=run_dir, site=site)
                # After a move back, the site has stored another address for this code.
                lines.append(f"{line} --coordinator {shlex.quote(invited.address)}")
            continue
        subject = f"site {authority.label(site)}"
        words = ["diamondc", "invite", str(run_dir), "--site", str(site)]
        command = shlex.join([*words, "--address", address] if address else words)
        if not is_terminal:
            lines.append(f"unless {subject} has an invitation, print one: {command}")
        elif invited := authority.offer(site, _choose_expiry(), address):
            day = time.strftime("%Y-%m-%d", time.localtime(authority.find_expiry(site)))
            lines += ["", f"send this privately to {subject}; it expires on {day}:"]
            code = format_invitation(invited)
            lines.append(format_join_line(code, run_dir=run_dir, site=site))
            targets.append(parse_address(invited.address))
            if risk := find_risk(run_dir):
                warning = f"{risk.describe(subject)}; this invitation accepts no loss"
                lines.append(as_warning(warning))
        else:
            lines.append(f"{subject} has an invitation; to replace it: {command}")
    if targets:
        if needs := explain_join_lines(run_dir):
            lines += ["", needs]
        lines += ["", _describe_targets(targets, is_chosen=address is not None), ""]
    return lines


def _describe_move(label: str, move: Move) -> str:
    return as_warning(
        f"site {label} knows this machine by the old address {move.old}; unless that "
        f"still leads here, have it add `--coordinator {shlex.quote(move.new)}` to its "
        "`diamondc join`, which loses nothing"
    )


def _choose_expiry() -> int:
    return int(time.time()) + VALID_DAYS * 24 * 3600


def _describe_targets(targets: Sequence[Address], *, is_chosen: bool) -> str:
    """Says where the invitations lead, since a wrong address is the usual mistake."""
    text = f"the sites will connect to {', '.join(dict.fromkeys(map(str, targets)))}"
    if is_chosen:
        return text
    if targets[0].is_loopback:
        return (
            f"{text}, which only this machine can reach;\nfor others, serve with "
            f"`--listen 0.0.0.0:{targets[0].port}`"
        )
    return (
        f"{text};\nif they know this machine by another name, serve again with "
        "`--address HOST:PORT`"
    )


def _warn_of_idle_site(run_dir: Path, site: int) -> list[str]:
    """Returns a warning if the user seems to have forgotten `--site` at a restart."""
    site_dir = name_site_directory(run_dir, site)
    if not site_dir.is_dir() or find_owner(site_dir):
        return []
    warning = as_warning(
        f"site {site} has run in {site_dir}, and does not now: unless it has a `join` "
        f"of its own, serve with `--site {site}`"
    )
    return [warning]
