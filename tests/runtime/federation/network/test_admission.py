"""Who gets in: invitations, enrolment, revocation, and callers who learn nothing."""

import dataclasses
import datetime
import json
import re
import socket
import stat
import textwrap
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from cryptography import x509

from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network import certificates, limits, rpc, site
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import RefusedError, UnreachableError
from diamond.runtime.federation.network.invitation import (
    format_invitation,
    read_invitation,
)
from diamond.runtime.federation.network.release import RELEASE
from diamond.runtime.federation.network.rpc import grpc
from diamond.runtime.federation.network.site import Connection, enroll
from tests.helpers.site_servers import HELLO, TIMEOUT, allow, serving


@pytest.fixture
def run(tmp_path):
    with serving(tmp_path) as served:
        yield served


def create(folder, name="study", num_sites=3, address="a.example:7000"):
    return Authority.create(folder, name=name, num_sites=num_sites, address=address)


def assert_refused(run, identity, match, error=RefusedError):
    with pytest.raises(error, match=match):
        Connection(identity, timeout=TIMEOUT, check=allow)
    assert run.server.receive(0) is None


def test_an_invitation_is_one_short_word_that_survives_an_email(tmp_path):
    word = create(tmp_path).invite(2)
    assert re.fullmatch(r"diamond1_[a-z2-7]{100,160}", word)
    invited = read_invitation(word)
    assert (invited.name, invited.site, invited.address) == (
        "study",
        2,
        "a.example:7000",
    )
    assert repr(invited.secret) not in repr(invited)
    quoted = f'> "{word[:40]}\r\n> {word[40:90]}\u00a0\n {word[90:].upper()}".\n'
    assert read_invitation(quoted) == invited


def test_a_damaged_invitation_is_named_as_such(tmp_path):
    word = create(tmp_path).invite(0)
    damaged = [word[:length] for length in range(9, len(word))]
    damaged += [word[:i] + "ab"[word[i] == "a"] + word[i + 1 :] for i in range(9, 130)]
    for text in (*damaged, word + "é"):
        with pytest.raises(SetupError, match="incomplete or mistyped"):
            read_invitation(text)
    with pytest.raises(SetupError, match="not an invitation"):
        read_invitation("study.diamond")
    with pytest.raises(SetupError, match="another version"):
        read_invitation(word.replace("diamond1", "diamond3"))


@pytest.mark.parametrize(
    ("name", "folder"), [("../a b", "_a_b"), ("..", "run"), ("étude", "étude")]
)
def test_the_name_is_safe_as_a_folder(tmp_path, name, folder):
    assert read_invitation(create(tmp_path, name).invite(0)).name == folder


@pytest.mark.parametrize("listen", ["0.0.0.0:7000", "[::]:7000", "0:7000"])
def test_no_invitation_names_a_wildcard(tmp_path, monkeypatch, listen):
    monkeypatch.setattr(socket, "gethostname", lambda: "Hub")
    monkeypatch.setattr(socket, "getfqdn", lambda: "Hub.example.org")
    authority = create(tmp_path, address=listen)
    assert read_invitation(authority.invite(0)).address == "hub.example.org:7000"
    with pytest.raises(SetupError, match="no site can connect"):
        authority.invite(0, listen)


def test_keys_are_private_and_valid_under_any_clock(run):
    identity = run.enroll(0)
    paths = list(run.folder.glob("*/sites/*"))
    assert len(paths) == 4
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o600}
    assert {stat.S_IMODE(path.parent.stat().st_mode) for path in paths} == {0o700}
    _, server, roots = run.authority.make_server_credentials()
    chain = identity.certificate + identity.root + server + roots
    for certificate in x509.load_pem_x509_certificates(chain):
        assert certificate.not_valid_before_utc.date() < datetime.date(1970, 1, 1)
        assert certificate.not_valid_after_utc.year == 9999


def test_concurrent_commands_lose_nothing(tmp_path):
    def invite(index):
        return read_invitation(create(tmp_path, num_sites=8).invite(index))

    with ThreadPoolExecutor(8) as pool:
        invitations = list(pool.map(invite, range(8)))
    assert len({invited.fingerprint for invited in invitations}) == 1
    assert len(json.loads((tmp_path / "sites/sites.json").read_text())["sites"]) == 8


@pytest.mark.parametrize("name", ["authority.key", "sites.json"])
def test_a_damaged_file_is_named_and_kept(tmp_path, name):
    create(tmp_path)
    for text in ("", "[]", '{"name": 1}'):
        (tmp_path / "sites" / name).write_text(text)
        with pytest.raises(SetupError, match=f"{name} is damaged: restore it"):
            create(tmp_path)
        assert (tmp_path / "sites" / name).read_text() == text


def test_the_same_invitation_resumes_without_the_network(tmp_path):
    with serving(tmp_path) as run:
        word = run.authority.invite(1)
        identity = enroll(word, tmp_path / "site")
    again = enroll(f" {word}\n", tmp_path / "site")
    assert (again.key, again.certificate) == (identity.key, identity.certificate)
    assert run.notes == ["site 1 has accepted its invitation"]


def test_a_lost_answer_does_not_burn_the_invitation(run):
    word, folder = run.authority.invite(1), run.folder / "site"
    identity = enroll(word, folder)
    next(folder.glob("sites/*.crt")).unlink()
    assert enroll(word, folder).certificate == identity.certificate


def test_an_invitation_is_good_once(run):
    replaced, word = run.authority.invite(1), run.authority.invite(1)
    with pytest.raises(RefusedError, match="replaced or revoked; ask for a new one"):
        enroll(replaced, run.folder / "thief")
    identity = enroll(word, run.folder / "site")
    with pytest.raises(RefusedError, match="used already"):
        enroll(word, run.folder / "thief")
    assert run.notes[-1].startswith("refused a connection from 127.0.0.1: this invit")
    with run.connected(identity):
        pass


def test_a_revoked_site_loses_its_connection_and_its_invitation(run):
    identity, unused = run.enroll(1), run.authority.invite(1)
    with run.connected(identity) as (link, number):
        assert Authority.open(run.folder / "run").revoke(1)
        assert run.hear() == (number, 1, "was revoked")
        with pytest.raises(RefusedError, match="site 1 was revoked"):
            link.receive()
    with pytest.raises(RefusedError, match="revoked"):
        enroll(unused, run.folder / "site")
    invited_again = run.enroll(1)
    assert_refused(run, identity, "revoked or replaced")
    with run.connected(invited_again):
        pass


def test_using_a_new_invitation_replaces_the_former_key(run):
    former, word = run.enroll(1), run.authority.invite(1)
    with run.connected(former):
        enroll(word, run.folder / "other")
        assert run.hear().content == "was replaced through a newer invitation"
    assert_refused(run, former, "revoked or replaced")


def test_a_site_beyond_a_smaller_run_is_refused(run):
    identity = run.enroll(2)
    create(run.folder / "run", num_sites=2)
    assert_refused(run, identity, "no longer has a site 2, but only the sites 0 to 1")


def test_no_site_poses_as_another(run, monkeypatch):
    run.enroll(0)
    invited = dataclasses.replace(read_invitation(run.authority.invite(1)), site=0)
    sign = certificates.sign

    def forge(name, key, issuer, issuer_key):
        is_request = issuer == certificates.ENROLMENT
        return sign("site 0" if is_request else name, key, issuer, issuer_key)

    monkeypatch.setattr(certificates, "sign", forge)
    identity = enroll(format_invitation(invited), run.folder / "forger")
    assert identity.site == 0
    with Connection(identity, timeout=TIMEOUT, check=allow) as link:
        link.send(HELLO)
        assert run.hear().site == 1


def test_an_enrolment_certificate_opens_no_stream(run):
    invited, identity = read_invitation(run.authority.invite(0)), run.enroll(0)
    key = certificates.decode_key(identity.key).public_key()
    signer = certificates.derive_key(invited.enrolment_seed)
    forged = certificates.sign("site 0", key, certificates.ENROLMENT, signer)
    assert_refused(run, dataclasses.replace(identity, certificate=forged), "revoked")


def test_certificates_that_the_run_did_not_sign_fail_the_handshake(run, tmp_path):
    with serving(tmp_path / "other") as other:
        foreign = other.enroll(0)
    ours = run.enroll(1)
    key = certificates.decode_key(ours.key)
    self_made = certificates.sign("site 0", key.public_key(), "site 1", key)
    run.notes.clear()
    for changes in (
        {"certificate": None, "key": None},
        {"certificate": foreign.certificate, "key": foreign.key},
        {"certificate": self_made + ours.certificate},
    ):
        identity = dataclasses.replace(ours, **changes)
        assert_refused(run, identity, "closed as it began", UnreachableError)
    assert run.notes == []  # No code of ours has run for them.


def test_a_caller_without_tls_gets_nothing(run):
    with grpc.insecure_channel(f"127.0.0.1:{run.server.port}") as channel:
        call = channel.stream_stream(f"/{rpc.SERVICE}/{rpc.STREAM}")(iter(()))
        assert call.code() == grpc.StatusCode.UNAVAILABLE


def test_a_coordinator_with_another_fingerprint_learns_nothing(run, tmp_path):
    with serving(tmp_path / "other") as other:
        address = other.address
        with pytest.raises(RefusedError, match="not match the invitation's finger"):
            run.enroll(0, address)
        identity = dataclasses.replace(run.enroll(0), address=address)
        assert_refused(other, identity, "fingerprint", UnreachableError)
        assert other.notes == []


def test_a_site_cannot_pose_as_the_coordinator(run, tmp_path, monkeypatch):
    forger, victim = run.enroll(0), run.enroll(1)
    roots = run.authority.make_server_credentials()[2]
    key = certificates.decode_key(forger.key)
    made = certificates.sign(certificates.COORDINATOR, key.public_key(), "site 0", key)
    for chain in (forger.certificate, made + forger.certificate):
        credentials = forger.key, chain, roots
        monkeypatch.setattr(
            Authority, "make_server_credentials", lambda _, c=credentials: c
        )
        with serving(tmp_path / "other") as other:
            identity = dataclasses.replace(victim, address=other.address)
            assert_refused(other, identity, "fingerprint", UnreachableError)


def test_another_protocol_version_is_named_and_burns_nothing(run, monkeypatch):
    identity, word = run.enroll(0), run.authority.invite(1)
    with monkeypatch.context() as patch:
        newer = type("newer", (), vars(rpc) | {"PROTOCOL_VERSION": 99})
        patch.setattr(site, "rpc", newer)
        assert_refused(run, identity, "protocol version 99, and the coordinator 2")
        with pytest.raises(RefusedError, match=f"install Diamond {RELEASE} at"):
            enroll(word, run.folder / "first")
    assert enroll(word, run.folder / "second").site == 1


def test_enrolments_beyond_the_limit_are_put_off(run):
    run.server._enrolments = limits.RateLimit(per_second=0, burst=1)
    run.enroll(0)
    with pytest.raises(UnreachableError, match="too many callers"):
        run.enroll(1)


@pytest.mark.parametrize(
    "gap", ["=\r\n", "=20\n> > ", "\n| ", "\nAB> ", "<br>&gt; ", "-\n"]
)
def test_an_invitation_is_found_in_a_whole_email(tmp_path, gap):
    word = create(tmp_path).invite(2, name="Troms\u00f8 2")
    mail = f"Run \u201cdiamondc join {gap.join(textwrap.wrap(word, 7))}\u201d today"
    assert read_invitation(mail) == read_invitation(word)
    assert read_invitation(mail).site_name == "Troms\u00f8 2"


def test_an_invitation_expires_and_its_key_does_not(run, monkeypatch):
    unused, used = (run.authority.invite(index, expires=2**33) for index in range(2))
    identity = enroll(used, run.folder / "site")
    run.authority.mark_invitation(1, "returned")
    monkeypatch.setattr(
        f"{Authority.__module__}.time", SimpleNamespace(time=lambda: 2**33 + 1)
    )
    for word in (unused, used):
        with pytest.raises(RefusedError, match="has expired; ask for a new one"):
            enroll(word, run.folder / "late")
    assert enroll(used, run.folder / "site", renews=True).key == identity.key


def test_a_replaced_invitation_cannot_be_handed_back(run):
    enroll(word := run.authority.invite(0), run.folder / "site")
    run.authority.invite(0)
    run.authority.mark_invitation(0, "returned")
    with pytest.raises(RefusedError, match="used already"):
        enroll(word, run.folder / "other")
