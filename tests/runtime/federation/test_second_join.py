"""A `join` that is started twice, or in the wrong directory, costs no work."""

import json
import shutil
from copy import replace

import pytest

from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network import certificates
from diamond.runtime.federation.network.errors import RefusedError, UnreachableError
from diamond.runtime.federation.network.invitation import read_invitation
from diamond.runtime.federation.network.site import Connection, enroll
from diamond.runtime.federation.site import join
from diamond.runtime.federation.site.directory import follow_move
from diamond.runtime.federation.state.record import SiteFile, read_site_file
from tests.helpers.site_servers import HELLO, TIMEOUT, allow, serving
from tests.helpers.studies import KilledError, Watcher, kill


@pytest.fixture
def served(tmp_path, monkeypatch):
    """A coordinator, to which `join` comes no nearer than its enrolment."""
    monkeypatch.setattr(join, "Connection", lambda *_, **__: kill())
    with serving(tmp_path) as run:
        run.invitation = run.authority.invite(1)
        yield run


def start(served, out, progress=None):
    options = join.JoinOptions(
        root=served.folder, run_dir=served.folder / out, load=None, ask_consent=None
    )
    join.join_run(served.invitation, "study", options, progress or NoProgress())


def enter(served, out):
    """Joins up to the first connection, and returns what the user has read."""
    watcher = Watcher()
    with pytest.raises(KilledError):
        start(served, out, watcher)
    return "\n".join(watcher.notes)


def test_a_directory_remembers_the_coordinators_new_address(served):
    def follow(invitation, address=None):
        with open_run(served.folder / "site", "study") as run:
            return read_invitation(follow_move(invitation, run, address, print)).address

    invited = read_invitation(served.invitation).address
    assert follow(served.invitation) == invited
    assert follow(served.invitation, "b.example:7") == "b.example:7"
    assert follow(served.invitation) == "b.example:7"
    assert follow(served.authority.invite(1)) == invited


def train(served, out, site=1, coordinator=None):
    """Leaves the files of a site that has saved step 88."""
    enter(served, out)
    folder = served.folder / out
    key = certificates.read_public_key(enroll(served.invitation, folder).root)
    coordinator = coordinator or f"{key.public_numbers().x:x}"
    SiteFile(run="run", accepted="yes", coordinator=coordinator).write(folder)
    backup = {"run": "run", "site": site, "num_restarts": 3}
    (folder / "sites/memo.json").write_text(json.dumps(backup))
    (folder / "checkpoints/step-00000088").mkdir(parents=True)
    (folder / "checkpoints/step-00000088/MANIFEST.json").write_text("{}")
    return folder


@pytest.mark.parametrize("out", ["first", "other", "runs/other"])
def test_a_running_site_is_left_alone(served, out):
    enter(served, "first")
    with (
        open_run(served.folder / "first", "study"),
        pytest.raises(SetupError, match=r"first is in use.*leave it running") as caught,
    ):
        start(served, out)
    assert "another" not in str(caught.value)
    assert not (served.folder / "other").exists()


def test_only_a_new_invitation_leaves_checkpoints_behind(served):
    train(served, "my run")
    with pytest.raises(SetupError, match=r"step 88.*--out '\S+my run'"):
        start(served, "other")
    assert "step 88" not in enter(served, "my run")
    served.invitation = served.authority.invite(1)
    assert "step 88" in enter(served, "other")


@pytest.mark.parametrize("mistake", [{"site": 0}, {"coordinator": "5f"}], ids=str)
def test_the_checkpoints_of_another_site_or_run_do_not_hold_a_key(served, mistake):
    train(served, "first", **mistake)
    assert "took the key" in enter(served, "other")


@pytest.mark.parametrize("coordinator", [None, "5f"])
def test_a_key_brings_along_only_what_its_own_run_has_sent(served, coordinator):
    folder = train(served, "first", site=0, coordinator=coordinator)
    replace(read_site_file(folder), bytes=10**9).write(folder)
    assert ("and consent" in enter(served, "other")) == (not coordinator)
    assert (read_site_file(served.folder / "other").bytes >= 10**9) == (not coordinator)


def test_a_useless_key_is_neither_left_nor_taken(served):
    enter(served, "home/right")
    with pytest.raises(RefusedError, match="used already"):
        start(served, "far/wrong")
    assert not [*served.folder.glob("far/wrong/sites/*.key")]
    # A key without a certificate also remains if the coordinator was unreachable.
    [key] = served.folder.glob("home/right/sites/*.key")
    useless = certificates.encode_key(certificates.generate_key())
    for name in ("a", "z"):
        shutil.copytree(served.folder / "far/wrong", served.folder / "home" / name)
        (served.folder / "home" / name / "sites" / key.name).write_bytes(useless)
    assert "right" in enter(served, "home/other")
    assert "took the key" in enter(served, "home/a")


def test_a_damaged_file_can_be_deleted_as_its_error_advises(served):
    folder = train(served, "first")
    (folder / "site.json").write_text("{")
    with pytest.raises(SetupError, match="or delete it"):
        start(served, "first")
    (folder / "site.json").unlink()
    enter(served, "first")
    # With another count of restarts, the site would discard its checkpoints.
    assert read_site_file(folder).num_restarts == 3


def test_a_copy_of_a_directory_waits_while_the_site_is_connected(served):
    first = enroll(served.invitation, served.folder / "first")
    shutil.copytree(served.folder / "first", served.folder / "copy")
    second = enroll(served.invitation, served.folder / "copy")
    with served.connected(first) as (link, number):
        with pytest.raises(UnreachableError, match="another `join`"):
            Connection(second, timeout=TIMEOUT, check=allow)
        link.send(HELLO)
        event = served.hear()
        assert (event.connection, event.content.kind) == (number, HELLO.kind)
    assert served.hear().content == "closed its connection"
    with served.connected(second):
        pass
