"""The others go on early without a silent site, and never wait for a revoked one."""

import math
import re

import pytest

from diamond.runtime.actors.rounds import coordinator
from diamond.runtime.actors.rounds.inbox import Inbox
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.stream import BEAT, Stream
from diamond.runtime.federation.site import join
from tests.helpers import studies
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill, write_scheme

MLP = "mlp { width = 256; layers = 1 }"
PLAIN = "consistency = local(every = 2)"
DILOCO = "consistency = local(every = 2, outer = nesterov); compression = int8"
HEARTBEAT = 30


def count_ticks(stream, patience, most=HEARTBEAT):
    count = 0
    while count < most and not stream.ending:
        stream.hurry(patience)
        stream._count_tick(1.0)
        count += 1
    return count


@pytest.mark.parametrize(
    ("earlier", "patience", "limit"),
    [(1, 0, 3), (8, 0, 15), (1, 20, 20), (1, math.inf, HEARTBEAT)],
)
def test_an_answer_must_be_later_than_it_has_been(earlier, patience, limit):
    stream = Stream(HEARTBEAT, lambda *_: None, lambda _: None)

    def trickle():
        count_ticks(stream, math.inf, earlier)
        yield b"Dx"
        assert count_ticks(stream, patience) == limit

    stream._read_frames(trickle(), 0)
    assert isinstance(stream.ending, TimeoutError)


def test_a_peer_that_is_asked_beats_at_once():
    ours, theirs = (Stream(1e6, lambda *_: None, lambda _: None) for _ in range(2))
    questions, answers = ours.write_frames(), theirs.write_frames()
    next(questions), next(answers)
    ours._silence.is_listening = True
    count_ticks(ours, math.inf, 1)
    theirs._read_frames(iter([next(questions)]), 1)
    assert studies.run_in_background(answers.__next__).result(30).startswith(BEAT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clauses", "sites", "step", "is_early"),
    [
        (DILOCO, 3, 6, True),
        (DILOCO, 3, 0, False),
        (DILOCO, 2, 6, False),
        (PLAIN, 3, 6, False),
    ],
    ids=["cheap", "first round", "needed", "costly"],
)
def test_only_a_cheap_loss_comes_before_the_heartbeat(
    tmp_path, monkeypatch, clauses, sites, step, is_early
):
    monkeypatch.setattr(studies, "TIMEOUT", HEARTBEAT)
    text = write_scheme(clauses, sites=sites, model=MLP, train="checkpoint = 4")
    study, muted, streams = Consortium(tmp_path, text, monkeypatch), [], {}
    write_frames, communicate = Stream.write_frames, Inbox.communicate

    def connect(identity, connection=join.Connection, **options):
        link = connection(identity, **options)
        streams[identity.site] = link._stream
        return link

    def fall_silent(inbox, *arguments, **options):
        given = inbox.instruction
        if (given.rank, given.step) == (1, step) and not muted:
            muted.append(streams[1])
        return communicate(inbox, *arguments, **options)

    monkeypatch.setattr(join, "Connection", connect)
    monkeypatch.setattr(Inbox, "communicate", fall_silent)
    monkeypatch.setattr(
        Stream, "write_frames", lambda s: (x for x in write_frames(s) if s not in muted)
    )
    study.train()
    [seconds] = re.findall(r"respond for (\d+) s", " ".join(study.coordinator.notes))
    assert (int(seconds) < HEARTBEAT) == is_early
    study.assert_all_have_the_model_of(study.run_dir)


@pytest.mark.slow
@pytest.mark.parametrize("step", [2, 10], ids=["unsaved", "saved"])
def test_a_restart_does_not_wait_for_a_revoked_site(tmp_path, monkeypatch, step):
    monkeypatch.setattr(coordinator, "STARTUP_GRACE_SECONDS", 2 * PATIENCE)
    text = write_scheme(PLAIN, sites=3, train="checkpoint = 4")
    study = Consortium(tmp_path, text, monkeypatch)
    study.coordinator.at[step] = kill
    others = study.start_sites(sites=[0, 1])
    third = studies.run_in_background(lambda: study.join(2))
    with pytest.raises(KilledError):
        study.serve()
    Authority.open(study.run_dir).revoke(2)
    study.coordinator.notes.clear()
    study.start(lambda: study.coordinator.wait_for("held-out"))
    assert study.serve().steps == 16
    assert [future.result(PATIENCE).steps for future in others] == [16, 16]
    assert "revoked" in str(third.exception(PATIENCE))
