"""One `serve` invites the others and trains too, and each of them needs one `join`."""

import io
import os
import re
import signal
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from diamond.dsl.load import load_text
from diamond.runtime.base.storage.lock import find_owner
from diamond.runtime.cli import invitations, own_site
from diamond.runtime.cli.commands import join as join_command
from diamond.runtime.cli.next_steps import describe_next_steps
from diamond.runtime.failures import ChildExitError, SetupError
from diamond.runtime.federation.network.addresses import parse_address
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.network.invitation import (
    format_invitation,
    read_invitation,
)
from diamond.runtime.federation.network.server import SiteServer
from diamond.runtime.federation.network.site import enroll
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.launching import environment, is_there
from tests.helpers.model_folders import write_chat_project
from tests.helpers.stand_in_hub import serve_hub
from tests.helpers.terminals import PATIENCE, TerminalCommand

RUN = Path("runs/crew")
CODE = r"diamondc join (diamond\d_\w+)\n"


@pytest.fixture
def authority(tmp_path, monkeypatch):
    """The keys of a run with three sites, whose port is open."""
    monkeypatch.chdir(tmp_path)
    RUN.mkdir(parents=True)
    authority = Authority.create(RUN, name="crew", num_sites=3, address="127.0.0.1:0")
    with SiteServer(authority, "127.0.0.1:0", check=print, timeout=30, note=print):
        yield authority


def describe(**options):
    options = {"own_site": 0, "address": None, "is_terminal": True} | options
    return "\n".join(invitations.describe_invitations(RUN, **options))


def with_address(code, address):
    return format_invitation(replace(read_invitation(code), address=address))


def enroll_in(folder, code):
    Path(folder).mkdir(exist_ok=True)
    return enroll(code, Path(folder)).site


def test_a_log_gets_no_invitation(authority):
    text = describe(is_terminal=False, address="a.example:7")
    assert not re.search(r"diamond\d_", text)
    assert "diamondc invite runs/crew --site 2 --address a.example:7" in text


def test_a_restart_voids_no_invitation(authority, monkeypatch):
    separate = authority.invite(2)
    [first] = re.findall(CODE, describe())
    monkeypatch.setattr(invitations, "VALID_DAYS", 15)  # A day has passed.
    assert re.findall(CODE, describe()) == [first]
    [corrected] = re.findall(CODE, describe(address="a.example:7"))
    assert read_invitation(corrected).address == "a.example:7"
    assert [enroll_in("one", first), enroll_in("two", separate)] == [1, 2]
    authority.note_arrival(2)
    assert describe() == ""


def test_a_site_hears_of_another_address_until_it_has_come_there(authority):
    codes = re.findall(CODE, describe(address="a.example:7"))
    enroll_in("one", with_address(codes[0], f"127.0.0.1:{authority.port}"))
    assert "old address" not in describe(address="a.example:7")
    for _ in range(2):
        text = describe(address="b.example:7")
        assert re.search(r"site 1 .* a.example:7; .*--coordinator b.example:7", text)
        # The option overrides any that the site has given with this invitation before.
        assert f"{with_address(codes[0], 'b.example:7')} --coordinator b.ex" in text
    authority.note_arrival(1)
    assert "site 1 " not in describe(address="b.example:7")


def test_an_expired_or_revoked_invitation_is_not_offered_again(authority, monkeypatch):
    codes = []
    for days in (-1, 14, 15):
        monkeypatch.setattr(invitations, "VALID_DAYS", days)
        if days == 15:
            authority.revoke(1)
        codes.append(re.findall(CODE, describe())[0])
    assert len(set(codes)) == 3
    for void in codes[:2]:
        with pytest.raises(RefusedError):
            enroll_in("one", void)
    assert enroll_in("one", codes[2]) == 1


def test_the_own_site_keeps_its_key_and_takes_nobodys_place(authority):
    listening = parse_address(f"0.0.0.0:{authority.port}")
    code = invitations.invite_own_site(RUN, 0, listening)
    enroll_in("runs/crew-site0", code)
    assert invitations.invite_own_site(RUN, 0, listening) == code
    assert "serve with `--site 0`" in describe(own_site=None)
    moved = RUN.rename("moved")
    with pytest.raises(SetupError, match=r"also move the directory .* `-site0`"):
        invitations.invite_own_site(moved, 0, listening)
    moved.rename(RUN)
    enroll_in("one", re.findall(CODE, describe())[0])
    authority.invite(2)
    for site in (1, 2):
        with pytest.raises(SetupError, match=f"revoke runs/crew --site {site}"):
            invitations.invite_own_site(RUN, site, listening)


def test_join_leaves_the_coordinator_its_directory(authority):
    assert join_command._choose_run_directory("crew", 1) == Path("runs/crew-site1")
    assert join_command._choose_run_directory("other", 1) == Path("runs/other")


@pytest.mark.parametrize("address", ["HOST:8443", "0.0.0.0:8443", "a.example:0"])
def test_an_address_that_leads_nowhere_is_refused(address):
    with pytest.raises(SetupError, match="as the sites see it"):
        invitations.check_address(address)


def test_serving_from_another_folder_names_the_earlier_run(authority, monkeypatch):
    (RUN / "sites/record.json").write_text('{"run": "5f"}')
    notes = []
    invitations.warn_of_earlier_run(RUN, Path("crew"), notes.append)
    Path("crew").mkdir()
    with monkeypatch.context() as patch:
        patch.chdir("crew")
        invitations.warn_of_earlier_run(RUN, Path(), notes.append)
    [warning] = notes
    assert "--out ../runs/crew" in warning


def make_own_site(monkeypatch, program, note):
    monkeypatch.setattr(own_site, "JOIN_COMMAND", (sys.executable, "-c", program))
    return own_site.OwnSite(0, [], note, may_share_gpu=True)


@pytest.mark.parametrize(
    ("ending", "exit_code"), [("sys.exit(3)", 3), ("os.kill(os.getpid(), 9)", 137)]
)
def test_a_failed_site_stops_its_coordinator(monkeypatch, ending, exit_code):
    notes = []
    program = f"import os, sys; print(input(), file=sys.stderr); {ending}"
    site = make_own_site(monkeypatch, program, notes.append)
    with pytest.raises(ChildExitError) as caught, site.supervising():
        site.start("hello")
        threading.Event().wait(PATIENCE)
    assert (caught.value.exit_code, notes) == (exit_code, ["site 0: hello"])


def test_a_failed_coordinator_ends_its_site(monkeypatch):
    site = make_own_site(monkeypatch, "import signal; signal.pause()", print)
    with pytest.raises(SetupError), site.supervising():
        site.start("")
        raise SetupError("the disk is full")
    assert not is_there(site._process.pid)


@pytest.mark.parametrize(("keys", "agrees"), [("d\ny\n", True), ("what\n\n", False)])
def test_the_details_are_one_key_away(monkeypatch, capsys, keys, agrees):
    monkeypatch.setattr(sys, "stdin", io.StringIO(keys))
    assert join_command._confirm("all that leaves") == agrees
    assert ("all that leaves" in capsys.readouterr().err) == ("d" in keys)


def test_long_details_are_wrapped_under_their_headings(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", io.StringIO("d\ny\n"))
    join_command._confirm("sent:\n\n  " + "word " * 20)
    expected = f"sent:\n\n {' word' * 15}\n   {' word' * 5}\n"
    assert expected in capsys.readouterr().err


def test_the_last_lines_suit_the_model(tmp_path):
    tuned, _ = load_text(write_chat_project(tmp_path))
    text = "\n".join(describe_next_steps(tuned, Path("my run")))
    assert "sample 'my run' --chat" in text and "--adapter" in text
    assert "export 'my run' --adapter --to adapter.gguf" in text
    plain, _ = load_text("model mlp { width = 8 }; data digits { batch = 8 }")
    [_, line] = describe_next_steps(plain, RUN)
    assert line.endswith("export runs/crew --to model.safetensors")
    [_, line] = describe_next_steps(plain, RUN, ["my rule.py", "lab.codecs"])
    assert line.endswith(".safetensors --plugin 'my rule.py' --plugin lab.codecs")


@pytest.mark.slow
def test_a_group_starts_stops_and_goes_on(tmp_path, monkeypatch):
    project = tmp_path / "home/crew"
    project.mkdir(parents=True)
    (tmp_path / "friend").mkdir()
    layout = """mesh { site = 2 }; parallelism { pipeline(microbatches = 2) over site }
        hardware { device = rtx4090; link site = 20 Mbit/s, 30 ms }"""
    write_chat_project(project, layout)

    def start(folder, *words):
        env = environment() | {"HF_HUB_CACHE": str(tmp_path / folder / "cache")}
        return TerminalCommand(*words, cwd=tmp_path / folder, env=env)

    serving = ["serve", "crew/chat.diamond", "--listen=127.0.0.1:0", "--site=0"]
    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        model = hub.publish("owner/model", project / "base")
        scheme = project / "chat.diamond"
        text = scheme.read_text().replace('"base"', f'"{model}"')
        scheme.write_text(text.replace("steps = 2", "steps = 400; evaluate = 200"))
        with (
            start("home", *serving) as first,
            start("friend", "join", first.wait_for(CODE)[1]) as friend,
        ):
            screen = friend.wait_for(r"(?s)asks this machine.*take part\?")[0]
            assert model.label in screen and screen.count("\n") < 16
            assert re.search(r"download +[\d.]+ KiB", screen)
            assert re.search(r"time +about", screen)
            friend.type("y")
            friend.wait_for("step 1: loss")
            os.killpg(first.process.pid, signal.SIGINT)
            assert first.wait() == 130
            assert "stopping once all sites have saved" in first.text
            friend.wait_for("all sites stop after step")
            assert not find_owner(tmp_path / "home/runs/chat-site0")
            with start("home", *serving) as second:
                assert (second.wait(), friend.wait()) == (0, 0), second.text[-3000:]
    assert "asks this machine" not in first.text and "take a break" in friend.text
    assert "site 0: the full statement" in first.text
    assert "site 0: resuming from step" in second.text
    assert "diamondc sample runs/chat --chat" in second.text
    assert friend.text.count("take part?") == 1 and "step 200: held-out" in friend.text
    assert read_status(tmp_path / "home/runs/chat").state == "finished"
