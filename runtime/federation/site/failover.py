"""Hands a site's run to a new coordinator, once the site's user has agreed.

A site knows its coordinator by the key that its invitation names. One with another key
learns nothing of the run without consent, even if it knows the run's name from another
site. `coordinator/rebuild.py` is the other side. A coordinator that is only behind its
sites has the same key as before, and gets its own record back unasked.
"""

from typing import NoReturn

from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.core.checkpoints.reader import CheckpointReader
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.disclosure.stages import DATA_IS_READ
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.network import certificates
from diamond.runtime.federation.site.consent import Earlier
from diamond.runtime.federation.site.directory import OTHER_RUN
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.state.record_backup import read_backup
from diamond.runtime.federation.state.saved_work import is_coordinator_behind
from diamond.runtime.federation.state.site_store import read_checkpoint_ids

_REQUEST = """\
a new coordinator, at {address}, asks to take over the run in {path}
  agree only if you know that the former one is lost, and who has sent this invitation
  it gets the steps of this site's checkpoints, and its copy of the former one's record:
    the scheme, all sites' descriptions of their data, and the held-out metrics so far
  from then on, it gets all that the former one would have, including the model"""


def check_coordinator(state: SiteState, offer: protocol.Offer) -> None:
    """Returns once the site may follow whoever has made an offer.

    Raises:
        SetupError: If a new coordinator has another run, or the user does not agree.
    """
    file = state.file
    name = _name_coordinator(state)
    has_run = file.accepted or state.run.list_saved_steps()
    if has_run and file.run != offer.run:
        raise SetupError(
            f"{OTHER_RUN.format(path=state.run.path)}. But if this coordinator stands "
            "in for a lost one, have it stopped and served with --rebuild, and repeat "
            "this command"
        )
    # A file of an earlier release does not name its coordinator.
    if file.accepted and file.coordinator not in ("", name):
        _agree(state)
    file.coordinator = name


def answer_inventory_request(state: SiteState, link: Link) -> NoReturn:
    """Tells a coordinator that is being rebuilt what this site has of the run.

    Raises:
        ConnectionError: Once it has heard enough sites, and serves the run anew.
        SetupError: If the invitation is for another site, or the user does not agree.
    """
    path = state.run.path
    note = state.progress.note
    if (inventory := _list_inventory(state)).saved:
        _agree(state)
        state.keep_result(None)  # The new coordinator lacks the model.
        link.send(inventory)
    else:
        note(
            f"the coordinator rebuilds a run, of which {path} has no checkpoint; if "
            "another directory has, stop and join with that one as --out"
        )
        link.send(protocol.Inventory("", 0, [], {}))
    note("waiting until the coordinator is rebuilt; its output says what it lacks")
    link.receive()
    protocol.refuse("work before it had sent a scheme")


def report_later_steps(state: SiteState, offer: protocol.Offer, link: Link) -> None:
    """Returns once the site can follow an offer without giving up steps unasked.

    Raises:
        ConnectionError: Once a coordinator that was behind has caught up, and serves
            the run anew.
        RefusedError: If it cannot catch up, and its user has to decide.
    """
    if not is_coordinator_behind(offer, inventory := _list_inventory(state)):
        return
    _check_number(state)
    state.progress.note(
        "the coordinator knows less of the run than this site, as after a return to a "
        "backup, so it gets this site's copy of its record"
    )
    state.keep_result(None)  # The coordinator has lost the model too.
    link.send(inventory)
    is_offered_again = isinstance(link.receive(), protocol.Offer)
    protocol.require(is_offered_again, "work before it had sent a scheme")


def _list_inventory(state: SiteState) -> protocol.Inventory:
    # All checkpoints are listed, since the best may be older than many archived ones.
    saved = read_checkpoint_ids(CheckpointReader(state.run.checkpoints))
    return protocol.Inventory(
        run=state.file.run,
        restarts=state.file.num_restarts,
        saved=[checkpoint for checkpoint in saved if checkpoint.history],
        memo=read_backup(state.run.path),
    )


def _check_number(state: SiteState) -> None:
    """Raises `SetupError` if the run directory is that of another site."""
    path = state.run.path
    invited = state.identity.site
    if type(site := read_backup(path).get("site")) is int and site != invited:
        raise SetupError(
            f"{path} is the directory of site {site}, and this invitation is for site "
            f"{invited}: ask for one with `--site {site}`"
        )


def _name_coordinator(state: SiteState) -> str:
    key = certificates.read_public_key(state.identity.root)
    return certificates.name_coordinator(certificates.to_fingerprint(key))


def _agree(state: SiteState) -> None:
    """Returns once the site's files have the consent to the present coordinator."""
    file = state.file
    path = state.run.path
    identity = state.identity
    _check_number(state)
    if file.coordinator == (name := _name_coordinator(state)):
        return
    earlier = state.audit.find_consent(file.run)
    text = _REQUEST.format(address=identity.address, path=path)
    if DATA_IS_READ in earlier.get("text", ""):
        text += f"\n  {DATA_IS_READ}"
    how = state.options.ask_consent(text, Earlier(False, earlier.get("how")), "")
    state.audit.add_consent(who=state.options.who, how=how, text=text)
    file.coordinator = name
    file.write(path)
