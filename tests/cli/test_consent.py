"""What a site agrees to, what its log says, and what its mistakes cost."""

import contextlib
import hashlib
import json
import re
import signal
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.actors import messages
from diamond.runtime.actors.messages import encode_message
from diamond.runtime.base.storage.event_log import EventLog
from diamond.runtime.base.storage.sites import label_sites, write_presence
from diamond.runtime.cli.commands import join as join_command
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import InvalidSchemeError, RunError, SetupError
from diamond.runtime.federation.disclosure.statement import describe_run
from diamond.runtime.federation.messages.protocol import Piece
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.site import join
from diamond.runtime.federation.site.audit import AuditLog, summarize_audit
from diamond.runtime.federation.site.consent import (
    ONLY_DOWNLOAD,
    Earlier,
    describe_news,
    list_names,
)
from diamond.runtime.federation.site.meter import Meter, MeteredLink
from diamond.runtime.federation.spec.inputs import read_tokenizer
from diamond.runtime.federation.state.record import SiteFile, read_site_file
from diamond.runtime.inference.sample import sample_text
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers import stages
from tests.helpers.site_servers import serving
from tests.helpers.studies import (
    PATIENCE,
    TABLE,
    Consortium,
    KilledError,
    kill,
    write_scheme,
)

LOCAL = "consistency = local(every = 2)"


def converse(study, script):
    """Serves until `script` has returned."""
    future = study.start(lambda: [script(), kill()])
    with pytest.raises(KilledError):
        study.serve()
    assert future.done()
    study._futures.clear()


def test_the_log_has_a_message_before_it_leaves(tmp_path, call, monkeypatch):
    log, seen = tmp_path / "audit.jsonl", []
    message = Piece([np.arange(9)])
    data = b"".join(encode_message(message))
    connection = SimpleNamespace(
        num_sent_bytes=0,
        estimate_sent_bytes=lambda _: 1,
        send=lambda _: seen.append(log.read_text()),
    )

    def send():
        with contextlib.ExitStack() as stack:
            audit = AuditLog(tmp_path, "a.example:70", stack)
            MeteredLink(connection, Meter(SiteFile(), tmp_path), audit).send(message)

    assert "run directory of a `join`" in call("audit", tmp_path)[2]
    send()
    assert json.loads(seen[0])["sha256"] == hashlib.sha256(data).hexdigest()
    log.write_text(torn := seen[0] + seen[0][:30])
    send()
    assert seen[1].startswith(torn)
    summary = json.loads(call("audit", tmp_path, "--format=json")[1])
    assert summary["sent"]["piece"]["bytes"] == 2 * len(data)
    assert "1 line cannot be read" in call("audit", tmp_path)[1]
    monkeypatch.setattr(EventLog, "write", lambda *_: tmp_path.write_text(""))
    with pytest.raises(RunError, match="nothing may leave"):
        send()
    assert len(seen) == 2


def test_a_class_of_images_is_news():
    consent = {"names": list_names([["a", "b", "c"], ["cyst", "mole"]], {})}
    assert not describe_news("", list_names([["a", "b", "c"], ["mole"]], {}), consent)
    names = list_names([["a", "b", "c"], ["mole", "w\x1bart"]], {})
    assert describe_news("", names, consent).endswith(r"new classes: `w\x1bart`")


def test_a_changed_heading_is_shown_with_its_lines():
    text = "host:1\n  in each of {} steps:\n    a batch\n  at the end:\n    the model"
    news = describe_news(text.format(6), {}, {"text": text.format(8)})
    assert news.splitlines()[3:] == ["  in each of 6 steps:", "    a batch"]


@pytest.mark.parametrize(
    ("earlier", "options", "answers"),
    [
        (Earlier(False), [], []),
        (Earlier(False, join_command.ASKED), [], []),
        (Earlier(False, "unattended"), [], []),  # An earlier release has stored this.
        (Earlier(False), ["--yes"], ["with --yes"]),
        (Earlier(True, join_command.ASKED), [], [None]),
    ],
)
def test_a_service_needs_yes_or_a_stored_consent(
    earlier, options, answers, tmp_path, monkeypatch, call
):
    given = []

    def join_run(invitation, name, options, progress):
        given.append(options.ask_consent("the statement", earlier, ""))
        raise SetupError("enough")

    monkeypatch.setattr(sys, "stdin", None)
    monkeypatch.setattr(join, "join_run", join_run)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    authority = Authority.create(tmp_path, name="a", num_sites=2, address="a.example:7")
    err = call("join", authority.invite(1), *options, "--out", tmp_path / "site")[2]
    assert given == answers
    assert ("in a terminal, or with --yes" in " ".join(err.split())) == (not answers)


@pytest.mark.slow
@pytest.mark.parametrize("classes", [("no", "yes"), ("no", "no")])
def test_growth_asks_again(tmp_path, monkeypatch, call, classes):
    data = TABLE.replace("inputs = [age, dose]; ", "")
    study = Consortium(tmp_path, write_scheme(LOCAL, data=data), monkeypatch)
    monkeypatch.setattr(
        study.sites[0], "note", lambda text: "waiting" in text and kill()
    )

    def ask(*, rows=420, last="x", column="dose", classes=classes, agrees=False):
        """Returns what is shown, or None if earlier consent covers the file."""
        wards, shown = [*"abcdefghijklmn", last], []
        lines = [f"{i},{i % 7},{wards[i % 15]},{classes[i % 2]}" for i in range(rows)]
        text = "\n".join([f"age,{column},ward,sick", *lines])
        (tmp_path / "site0/site0.csv").write_text(text)

        def answer(text, earlier, summary):
            shown.append(None if earlier.covers else text)
            return "by test" if agrees else kill()

        with pytest.raises(KilledError):
            study.join(0, ask_consent=answer, who="Ann")
        return shown[0]

    def script():
        assert "`x`" in ask(agrees=True)
        assert ask(rows=450, agrees=True) is None
        assert "new columns of numbers: `viral_load`" in ask(column="viral_load")
        assert "new classes: `dead`" in ask(classes=("no", "dead"))
        for agrees in (False, True):  # The short list ends before this name.
            assert ask(last="y", agrees=agrees).endswith("new values of `ward`: `y`")
        assert ask(last="y") is None

    converse(study, script)
    assert call("audit", study.site_dir(0))[1].count("Ann agreed (by test)") == 2


def make_text_study(tmp_path, monkeypatch):
    """Returns a study of a small model, whose sites have a tokenizer of 2 MiB."""
    model = "transformer { context = 4; width = 8; layers = 1; heads = 1 }"
    data = 'text { files = "a.txt"; tokenizer = "t.json"; batch = 4 }'
    text = write_scheme("", model=model, data=data, steps=2)
    study = Consortium(tmp_path, text, monkeypatch)
    monkeypatch.setattr(messages, "MAX_HEADER_BYTES", 2**20)
    tokenizer = Tokenizer(models.WordLevel({"a": 0, "b": 1, "x" * 2**21: 2}, "a"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    for site in range(2):
        tokenizer.save(str(tmp_path / f"site{site}/t.json"))
        (tmp_path / f"site{site}/a.txt").write_text("a b " * 400)
    return study


@pytest.mark.slow
def test_a_tokenizer_that_the_coordinator_has_is_not_sent(tmp_path, monkeypatch):
    study = make_text_study(tmp_path, monkeypatch)
    tokenizer = (tmp_path / "site0/t.json").read_text()
    (tmp_path / "t.json").write_text(tokenizer)
    policy = Policy(bytes=10**6)
    sites = study.start(lambda: [x.result(PATIENCE) for x in study.start_sites(policy)])
    study.serve()
    sites.result(PATIENCE)
    assert ["whole tokenizer" in text for text in study.shown] == [False, False]
    logs = [summarize_audit(study.site_dir(x)) for x in range(2)]
    [sent] = [log["sent"]["model"] for log in logs if "model" in log["sent"]]
    assert sent["bytes"] < 10**5
    assert read_run(study.run_dir).read_preprocessing()["tokenizer"] == tokenizer
    assert "".join(sample_text(study.run_dir, "a b", 1)).startswith("a b")


@pytest.mark.slow
@pytest.mark.parametrize("has_other", [False, True])
def test_a_tokenizer_is_listed_counted_and_delivered(tmp_path, monkeypatch, has_other):
    study = make_text_study(tmp_path, monkeypatch)
    if has_other:  # The coordinator's file of that name must not be taken for it.
        Tokenizer(models.WordLevel({"c": 0}, "c")).save(str(tmp_path / "t.json"))

    def script():
        with pytest.raises(InvalidSchemeError, match=r"no room.*whole tokenizer"):
            study.join(0, Policy(bytes=10**6))

    converse(study, script)
    study.train_again()
    assert ["the whole tokenizer: 2" in text for text in study.shown] == [True, True]
    assert "".join(sample_text(study.run_dir, "a b", 1)).startswith("a b")
    logs = [summarize_audit(study.site_dir(x)) for x in range(2)]
    [sent] = [log["sent"]["model"] for log in logs if "model" in log["sent"]]
    assert sent["bytes"] > 2**21


def test_mistakes_do_not_spend_an_invitation(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_scheme(LOCAL), monkeypatch)
    send = MeteredLink.send
    monkeypatch.setattr(
        MeteredLink, "send", lambda s, m: send(s, m) or (m.kind == "scan" and kill())
    )

    def attend(folder, error=KilledError, match=None, **options):
        study.site_dir = lambda _: tmp_path / folder
        with pytest.raises(error, match=match):
            study.join(0, **options)

    def first():
        covered = []
        attend("site0/run", ask_consent=lambda *_: kill())
        attend("wrong/run", RunError, "site0.csv")
        attend("site0/run")
        attend("wrong/run", RefusedError, "used already")
        attend("site0/other", ask_consent=lambda _, x, __: covered.append(x.covers))
        assert covered == [True]
        [consent] = summarize_audit(tmp_path / "site0/other")["agreed"]
        assert consent["from"] == str(tmp_path / "site0/run")
        sent = [read_site_file(tmp_path / "site0" / x).bytes for x in ("run", "other")]
        assert sent[0] < sent[1]

    def second():
        attend("site0/run", SetupError, "has another run")
        attend("all/run")

    converse(study, first)
    study.run_dir, study.invitations = tmp_path / "again", {}
    study.coordinator.notes.clear()
    converse(study, second)


def test_status_tells_who_is_missing(tmp_path, monkeypatch, call):
    study, states = Consortium(tmp_path, write_scheme(LOCAL), monkeypatch), []

    def look():
        states.append(
            [read_status(x).state for x in (study.run_dir, study.site_dir(0))]
        )

    def come_late():
        study.coordinator.wait_for("waiting for site 1")
        study.invitations[1] = Authority.open(study.run_dir).invite(1, name="Oslo")
        look()
        line = "1 of 2 workers are present; 1 (Oslo) is awaited"
        assert line in call("status", study.run_dir)[1]
        study.join(1)

    study.coordinator.at[8] = look
    futures = [*study.start_sites(sites=[0]), study.start(come_late)]
    study.serve()
    for future in futures:
        future.result(PATIENCE)
    look()
    assert states == [[state] * 2 for state in ("waiting", "training", "finished")]
    with open_run(study.run_dir, "study"):  # as when it is served again
        write_presence(study.run_dir, has_agreed={}, least=2)
        assert "0 of 2 workers are present" in call("status", study.run_dir)[1]


@pytest.mark.parametrize("is_pipeline", [False, True])
def test_a_pipelines_site_is_told_the_worst_first_and_sent_for_no_policy(
    is_pipeline, tmp_path, monkeypatch, call
):
    text = stages.write_scheme(tmp_path) if is_pipeline else write_scheme("")

    def join_run(invitation, name, options, progress):
        shown = describe_run(options.load(text), 1, "a.example:7", None)
        options.ask_consent(f"some adapters\n  {ONLY_DOWNLOAD}", Earlier(False), "")
        options.ask_consent(shown, Earlier(False), "")
        options.ask_consent(shown, Earlier(True), "")
        raise SetupError("enough")

    monkeypatch.setattr(join, "join_run", join_run)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    authority = Authority.create(tmp_path, name="a", num_sites=2, address="a.example:7")
    err = call("join", authority.invite(1), "--yes", "--out", tmp_path / "site")[2]
    first = err.partition("is seen by the coordinator\n")[2].splitlines()[0]
    assert ("tokens and activations leave" in first) == is_pipeline
    assert ("without --policy" in err) != is_pipeline
    # A stage that returns has nothing new to decide, and may not even have data.
    assert err.count("no policy can limit") == is_pipeline


def test_pauses_grow_and_vary(tmp_path, monkeypatch, call):
    with serving(tmp_path) as served:
        word = served.authority.invite(0, name="Oslo")
        join.enroll(word, tmp_path / "site")
    (tmp_path / "site/run.json").write_text("{}")
    (tmp_path / "mail.txt").write_text(f"Hello,\n> {word[:70]}\n> {word[70:]}\nAnn")
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == 8:
            raise SetupError("enough")

    monkeypatch.setattr(join, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    for arguments in ([tmp_path / "mail.txt"], [word[:70], word[70:]]):
        pauses.clear()
        assert "for Oslo" in call("join", *arguments, "--out", tmp_path / "site")[2]
        assert pauses == pytest.approx([2, 3.2, 5.1, 8.2, 13.1, 20, 20, 20], rel=0.21)
        assert len(set(pauses)) == 8


def test_only_named_sites_have_more_than_a_number(tmp_path):
    assert label_sites(tmp_path, 1) == "1"
    authority = Authority.create(tmp_path, name="a", num_sites=2, address="a.example:7")
    authority.invite(1, name="Oslo")
    assert label_sites(tmp_path, 0, 1) == "0, 1 (Oslo)"


@pytest.mark.slow
def test_the_coordinator_names_a_site_in_every_note(tmp_path, monkeypatch):
    clauses = f"{LOCAL}; compression = int8"
    text = write_scheme(clauses, sites=3, train="checkpoint = 4; evaluate = 8")
    study = Consortium(tmp_path, text, monkeypatch)
    invite = Authority.invite
    monkeypatch.setattr(
        Authority, "invite", lambda s, x, **_: invite(s, x, name=f"City {x}")
    )
    study.sites[1].at[6] = kill
    study.train()
    notes = "\n".join(study.coordinator.notes)
    assert re.search(r"site +0 \(City 0\) +1 \(City 1\)", notes)
    for phrase in ("site 1 (City 1) was lost", "site 2 (City 2) is the only one"):
        assert phrase in notes
    assert re.findall(r"site,? \d(?! \(City).*", notes) == []
    assert study.sites[2].count("site 2 is the only one") == 1


def test_files_have_a_version_and_a_later_one_is_refused(tmp_path):
    SiteFile().write(tmp_path)
    Authority.create(tmp_path, name="a", num_sites=2, address="a.example:7")
    for path in (tmp_path / "site.json", tmp_path / "sites/sites.json"):
        path.write_text(path.read_text().replace('"version": 6', '"version": 7'))
    for read in (read_site_file, lambda path: Authority.open(path).num_sites):
        with pytest.raises(SetupError, match="later version"):
            read(tmp_path)


def test_a_coordinator_finds_its_tokenizer_also_beside_the_weights(tmp_path):
    scheme, _ = load_text("""model transformer { }
        data text { files = "a.txt"; tokenizer = "t.json" }""")
    scheme = replace(scheme, train=replace(scheme.train, pretrained="base"))
    assert read_tokenizer(scheme, tmp_path) is None
    (tmp_path / "base").mkdir()
    for name in ("base/tokenizer.json", "t.json"):
        (tmp_path / name).write_bytes(f"{name}\r\n".encode())
        assert read_tokenizer(scheme, tmp_path) == f"{name}\r\n"


def test_a_site_stops_if_the_coordinator_loses_its_tokenizer(tmp_path, monkeypatch):
    study = make_text_study(tmp_path, monkeypatch)
    (tmp_path / "t.json").write_text((tmp_path / "site0/t.json").read_text())
    check, checked = join._Site._check_offer, []
    monkeypatch.setattr(
        join._Site, "_check_offer", lambda *x: checked.append(x) or check(*x)
    )
    study.train()
    site, offer, _ = checked[-1]
    take, spec = site._state.take_offer, site._training.spec
    take(offer, spec)
    with pytest.raises(SetupError, match="no longer has the same tokenizer"):
        take(replace(offer, tokenizer=None), spec)
