"""`diamondc invite` and `diamondc revoke`."""

import contextlib
import json
import os
import re
import shlex
import shutil
import sys
import time

import pytest

from diamond.runtime.base.storage.lock import find_owner
from diamond.runtime.base.storage.sites import BLOCKS_FIELD, RECORD_FILE
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.cli.commands import invite
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.invitation import read_invitation
from diamond.runtime.federation.state.record import Record


def serve(run_dir, address="a.example:7000"):
    return Authority.create(run_dir, name="study", num_sites=2, address=address)


def test_the_invitation_alone_is_on_stdout(call, tmp_path):
    serve(tmp_path)
    code, out, err = call("invite", tmp_path, "--site", 1)
    assert (code, len(out.split()), read_invitation(out).site) == (0, 1, 1)
    assert "connects to a.example:7000" in err
    _, out, _ = call("invite", tmp_path, "--site", 1, "--address", "[2001:db8::1]:443")
    assert read_invitation(out).address == "[2001:db8::1]:443"


def test_a_forgotten_address_is_pointed_out(call, tmp_path):
    def invite(*options):
        _, out, err = call("invite", tmp_path, *options)
        hint = re.search(r"warning: .* `--address (.*)`", err)
        return read_invitation(out).address, hint and shlex.split(hint[1])[0]

    default = "c.example:7000"
    serve(tmp_path)
    invite("--site=0")
    invite("--site=1", "--address=b.example:443")
    assert call("invite", tmp_path, "--site=1", "--address=0.0.0.0:443")[0] == 2
    call("revoke", tmp_path, "--site=1")
    serve(tmp_path, default)
    assert invite("--site=1") == (default, "b.example:443")
    assert invite("--site=0") == (default, None)
    assert invite("--site=1", "--address=[::1]:9000") == ("[::1]:9000", None)
    assert invite("--site=1") == (default, "[::1]:9000")
    assert invite("--site=0", f"--address={default}") == invite("--site=0")

    listing = json.loads((path := tmp_path / "sites/sites.json").read_text())
    del listing["addresses"]
    path.write_text(json.dumps(listing | {"version": 3}))
    assert invite("--site=1") == (default, None)
    path.write_text(json.dumps(listing | {"addresses": {"1": 443}}))
    assert "is damaged" in call("invite", tmp_path, "--site=1")[2]


def test_an_address_that_only_this_machine_reaches_is_pointed_out(call, tmp_path):
    serve(tmp_path, "127.0.0.1:7000")
    assert "only this machine" in call("invite", tmp_path, "--site", 0)[2]


def test_invite_waits_for_serve_and_its_port(call, tmp_path, monkeypatch):
    steps = [
        lambda: serve(tmp_path / "run", "a.example:0"),
        lambda: Authority.open(tmp_path / "run").record_port(7001),
    ]
    monkeypatch.setattr(time, "sleep", lambda _: steps.pop(0)())
    _, out, _ = call("invite", tmp_path / "run", "--site", 0)
    assert read_invitation(out).address == "a.example:7001"


def test_invite_waits_as_long_as_a_starting_serve_lives(call, tmp_path, monkeypatch):
    def sleep(seconds):
        pauses.append(seconds)
        if sum(pauses) > 10 * invite.WAIT_SECONDS:
            then()

    monkeypatch.setattr(time, "sleep", sleep)
    with contextlib.ExitStack() as stack:
        stack.enter_context(open_run(tmp_path, "study"))
        pauses, then = [], stack.close
        code, _, err = call("invite", tmp_path, "--site", 0)
    assert code == 2 and sum(pauses) > 10 * invite.WAIT_SECONDS
    assert err.count(f"is still starting, as process {os.getpid()}") == 1
    with open_run(tmp_path, "study"):
        pauses, then = [], lambda: serve(tmp_path)
        assert read_invitation(call("invite", tmp_path, "--site", 0)[1]).site == 0


def test_serve_holds_its_directory_before_the_slow_imports(call, tmp_path, monkeypatch):
    def refuse():
        raise SetupError(f"held: {find_owner(tmp_path / 'run') is not None}")

    monkeypatch.setattr("diamond.runtime.cli.commands.serve.freeze_imports", refuse)
    (file := tmp_path / "a.diamond").write_text(
        "mesh { site = 2 }\nreplicas over site { }"
    )
    options = "--listen", "127.0.0.1:0", "--out", tmp_path / "run"
    assert "held: True" in call("serve", file, *options)[2]
    assert not (tmp_path / "run").exists()


def test_invite_does_not_wait_for_a_run_that_trains(call, tmp_path, monkeypatch):
    monkeypatch.setattr(invite, "WAIT_SECONDS", 0)
    monkeypatch.setattr(time, "sleep", pytest.fail)
    with open_run(tmp_path, "study") as run:
        run.metrics.touch()
        assert "not a coordinator's" in call("invite", tmp_path, "--site", 0)[2]


def test_revoke_says_whether_there_was_anything(call, tmp_path):
    serve(tmp_path).invite(1)
    assert call("revoke", tmp_path, "--site", 1) == (0, "revoked site 1\n", "")
    assert "has no key or invitation" in call("revoke", tmp_path, "--site", 1)[1]


@pytest.mark.parametrize("command", ["invite", "revoke"])
def test_mistakes_are_named(call, tmp_path, monkeypatch, command):
    def fail(*arguments):
        code, out, err = call(command, *arguments)
        assert (code, out) == (2, "")
        return err

    monkeypatch.setattr(invite, "WAIT_SECONDS", 0)
    assert "start `diamondc serve` first" in fail(tmp_path / "none", "--site", 0)
    assert not (tmp_path / "none").exists()
    serve(tmp_path)
    assert "this run has the sites 0 to 1" in fail(tmp_path, "--site", 2)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    assert format_extra_command("sites") in fail(tmp_path, "--site", 0)


def test_a_site_keeps_its_name_and_an_invitation_has_an_end(
    call, tmp_path, monkeypatch
):
    serve(tmp_path)
    monkeypatch.setattr(time, "time", lambda: 0)
    assert (
        "expires on 1970-01-15"
        in call("invite", tmp_path, "--site=1", "--name=Oslo")[2]
    )
    serve(tmp_path)
    assert "site 1 (Oslo)" in call("invite", tmp_path, "--site=1", "--expires=1")[2]
    listing = json.loads((tmp_path / "sites/sites.json").read_text())
    assert listing["sites"]["1"]["expires"] == 86_400
    assert "site 1 is `Oslo`" in call("invite", tmp_path, "--site=0", "--name=oslo")[2]
    assert "printable" in call("invite", tmp_path, "--site=0", "--name=a\nb")[2]
    assert call("revoke", tmp_path, "--site=1")[1] == "revoked site 1 (Oslo)\n"


@pytest.mark.parametrize("command", ["invite", "revoke"])
def test_an_unreadable_record_is_not_taken_for_one_without_risk(
    call, tmp_path, command
):
    serve(tmp_path).invite(1, None, None, 2**31)
    (tmp_path / RECORD_FILE).mkdir()
    exit_code, _, message = call(command, tmp_path, "--site=1")
    assert exit_code
    assert "the steps at risk are unknown" in message


def test_it_says_what_an_empty_machine_would_cost_a_pipeline(call, tmp_path):
    def invite(*options):
        return " ".join(call("invite", tmp_path, "--site=1", *options)[2].split())

    Authority.create(tmp_path, name="a", num_sites=2, address="a.example:7")
    Record(meta={"fields": {}}, saved=[CheckpointId(35, "a")]).write(tmp_path)
    assert "from step 35 if another replica has it" in invite()
    Record(
        meta={"fields": {BLOCKS_FIELD: "1, 1"}}, saved=[CheckpointId(35, "a")]
    ).write(tmp_path)
    assert "cannot go on unless a first copy" in invite()
    (step := tmp_path / "checkpoints/step-00000005").mkdir(parents=True)
    (step / "MANIFEST.json").write_text('{"meta": {"copied_replica": 0}}')
    (model := step.with_name("step-00000035")).mkdir()  # A final model is no copy.
    (model / "MANIFEST.json").write_text('{"meta": {}}')
    assert "copy of step 5; this invitation accepts that loss" in invite()
    authority = Authority.open(tmp_path)
    with authority._editing() as listing:  # The site has joined with that invitation.
        listing.sites[1].certificate, listing.sites[1].is_new = "signed", True
    invite()
    assert not authority.list_accepted_losses()  # The new one has not been used.
    for _ in range(2):
        assert "another address accepts no loss" in invite("--address=b.example:7")
    revoked = " ".join(call("revoke", tmp_path, "--site=1")[2].split())
    assert "no whole copy of step 35, so all may go back" in revoked
    shutil.copytree(step, tmp_path / "last-copy/checkpoints" / model.name)
    assert "step 35" not in invite()
