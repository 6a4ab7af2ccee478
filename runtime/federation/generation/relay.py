"""Drives text generation from the coordinator, relaying between pipeline stages.

One *team*, which is the sites of one replica, answers. If it trains, it is sent a Pause
just before its next instruction, so all its stages stop with the weights of one step.
Other teams train on until they need it for an exchange.

Each stage's reply comes back here, and goes on to the next stage. A prompt travels in
chunks, so that all devices and links work on it at once. The stages keep one text, so
several *askers*, each of which is a `diamondc sample`, take turns by whole answers.

Only `submit` and `find_obstacle` may be called outside the coordinator's main thread.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from diamond.dsl.diagnostics.wording import format_seconds
from diamond.runtime.actors.messages import Layouts, Message, is_count
from diamond.runtime.actors.rounds.protocol import Rollback, Train
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.federation.generation import protocol as wire
from diamond.runtime.federation.generation.stages import open_stage_decoder
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.server import SiteServer
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.record import Record
from diamond.runtime.federation.state.results import get_model_step
from diamond.runtime.inference.decoders import count_cached, list_chunks
from diamond.runtime.inference.served import HOW_TO_STAY, Request

# A team waits this long for a chat's next turn, which would otherwise wait for a step.
IDLE_SECONDS = 60.0
# An asker that has wanted no token for this long has its answer, and another may begin.
TURN_SECONDS = 2.0
# So many chunks keep a few stages and their links busy, and fill nobody's memory.
CHUNKS_IN_FLIGHT = 8


@dataclass(eq=False)
class Asker:
    """One `diamondc sample`.

    Attributes:
        tell: Sends it a line of `inference/served.py`, without blocking.
        text: Its latest request with the token drawn. An answer goes on from that.
        failure: Why that answer cannot go on, if it cannot.
        notes: What it has been told since that token.
    """

    tell: Callable[[dict[str, Any]], None]
    text: list[int] = field(default_factory=list)
    failure: str | None = None
    notes: set[str] = field(default_factory=set)

    def note(self, text: str) -> None:
        """Says what it is waiting for, once."""
        if text not in self.notes:
            self.notes.add(text)
            self.tell({"note": text})


class _ExpectedReply(NamedTuple):
    """The arrays of a Decoded, and the bound of its token, or 0 if it has none."""

    layouts: Layouts
    vocab_size: int = 0


@dataclass(eq=False)
class _Site:
    """The connection of a stage that has offered to decode.

    Attributes:
        expected: The replies that it owes. The connection's thread ticks them off.
        unanswered: The messages whose replies the main thread has yet to see.
        num_outdated: How many of those are from pauses that have ended.
    """

    connection: SiteConnection
    is_training: bool = False
    is_staying: bool = False
    lacks_model: bool = False
    has_decoded: bool = False
    expected: deque[_ExpectedReply] = field(default_factory=deque)
    unanswered: deque[wire.Pause | wire.Decode] = field(default_factory=deque)
    num_outdated: int = 0

    def check(self, header: Mapping[str, Any], layouts: Layouts) -> None:
        """Raises `ValueError` for a wrong Decoded, before its arrays take memory."""
        if not self.expected:
            raise ValueError("sent `decoded` out of turn")
        expected = self.expected.popleft()
        if "failure" in header:
            is_sound = header["failure"] in list(wire.FAILURES) and not layouts
        elif expected.vocab_size:
            is_token = is_count(header.get("token"), expected.vocab_size - 1)
            is_sound = is_token and not layouts
        else:
            is_sound = "token" not in header and layouts == expected.layouts
        if not is_sound:
            raise ValueError("sent another `decoded` than it was asked for")


@dataclass
class _Pause:
    """A team that has been told to pause, and the text that it works on.

    Attributes:
        num_ready: How many of its stages have come to `step`.
        asker: The one whose turn it is, or was last.
        request: The latest request, whose tokens the stages keep.
        unsent: Its chunks that have not entered the first stage.
        is_busy: Whether its token is still to be drawn.
        changed_at: The monotonic time at which `is_busy` has last changed.
    """

    team: list[_Site]
    step: int
    num_ready: int = 0
    asker: Asker | None = None
    request: Request | None = None
    unsent: deque[wire.Decode] = field(default_factory=deque)
    is_busy: bool = False
    changed_at: float = 0.0


class TextRelay:
    """Serves the askers, beside the training or the handover.

    Args:
        spec: The planned run.
        server: Carries the messages.
        record: The run's record, which has a result once training has ended.
        stays: Whether the sites are kept after the end.
        patience: The `--patience`, which an idle team must not exceed.
        label: Formats sites' numbers with their names.
        note: Receives messages for the coordinator's user.

    Attributes:
        decoder: Describes the messages between the stages.
    """

    def __init__(
        self,
        spec: PipelineSpec,
        *,
        server: SiteServer,
        record: Record,
        stays: bool,
        patience: float,
        label: Callable[..., str],
        note: NoteFn,
    ) -> None:
        self._spec = spec
        self._server = server
        self._record = record
        self._stays = stays
        self._idle_seconds = min(IDLE_SECONDS, patience / 2)
        self._label = label
        self._note = note
        self.decoder = open_stage_decoder(spec.job)
        self._sites: dict[int, _Site] = {}
        self._unwilling: set[int] = set()  # These sites were ready without an offer.
        self._submitted = deque[tuple[Asker, Request | None]]()
        self._waiting: dict[Asker, Request] = {}
        self._pause: _Pause | None = None

    def submit(self, asker: Asker, request: Request | None) -> None:
        """Takes an asker's request, or None if it has left."""
        self._submitted.append((asker, request))
        self._server.wake()

    def find_obstacle(self, *, may_wait: bool) -> str | None:
        """Returns why no team can answer, or with `may_wait`, why none ever will."""
        has_ended = self._record.result is not None
        if has_ended and not self._stays:
            return f"the run has ended: {HOW_TO_STAY}"
        teams = self._spec.grid.list_teams()
        unwilling = self._unwilling.copy()
        if all(unwilling.intersection(team) for team in teams):
            return (
                f"site {self._label(*sorted(unwilling))} has not agreed to answer "
                "prompts: have it repeat its `diamondc join` with --answer"
            )
        lacking = {number for number, x in self._sites.copy().items() if x.lacks_model}
        if all((lacking | unwilling).intersection(team) for team in teams):
            return f"site {self._label(*sorted(lacking))} {wire.FAILURES['checkpoint']}"
        if may_wait or self._stays or self._list_teams():
            return None
        return "the sites are not training now: ask again once they take steps"

    def tick(self) -> None:
        """Takes in the askers' news, and starts or ends what is due."""
        while self._submitted:
            self._take_request(*self._submitted.popleft())
        if self._pause:
            self._advance(self._pause)
        elif self._waiting:
            self._find_team()

    def note_sending(self, connection: SiteConnection, message: Message) -> None:
        """Lets a Pause or a Resume precede a message of training."""
        if (site := self._find_site(connection)) is None:
            return
        if isinstance(message, Rollback | protocol.Finish):
            site.is_training = False
            self._fail_with(site, "has had its training interrupted")
        elif isinstance(message, Train):
            given = message.instruction
            if self._waiting and not (self._pause or given.ends_run):
                # A team's first stage gets each instruction before the others do.
                for team in self._list_teams():
                    if team[0] is site:
                        self._begin_pause(team, given.step)
            site.is_training = not given.catches_up

    def receive(self, connection: SiteConnection, message: Message) -> None:
        """Takes note of a checked message from a site."""
        site = self._find_site(connection)
        match message:
            case wire.OfferDecoding():
                site = self._sites[connection.site] = _Site(connection)
                self._unwilling.discard(connection.site)
                connection.owed.delegate(wire.Decoded.kind, site.check)
            case wire.Decoded() if site:
                sent = site.unanswered.popleft()
                if site.num_outdated:
                    site.num_outdated -= 1
                elif self._pause:
                    self._take_reply(self._pause, site, sent, message)
            case protocol.SiteReady() if site is None:
                self._unwilling.add(connection.site)
            case protocol.Leave():  # It may be waiting for all teams to save.
                self.fail(f"site {self._label(connection.site)} is being stopped")

    def note_loss(self, connection: SiteConnection, reason: str) -> None:
        """Forgets a connection that has ended."""
        if site := self._find_site(connection):
            del self._sites[connection.site]
            self._fail_with(site, f"{reason}; ask again once it is back")

    def keep(self, connection: SiteConnection) -> bool:
        """Has a site stay that could leave now, or returns False to let it go."""
        if not self._stays:
            return False
        if (site := self._find_site(connection)) is None:
            label = self._label(connection.site)
            self._note(f"site {label} leaves; to stay, it has to join with --answer")
            return False
        had_team = bool(self._list_teams())
        site.is_staying = True
        self._server.send(connection.number, wire.Stay())
        if self._list_teams() and not had_team:
            self._note("the sites stay to answer `diamondc sample`, until Ctrl-C")
        return True

    def is_staying(self, connection: SiteConnection) -> bool:
        """Returns whether a site has all that it needs, and only stays to answer."""
        site = self._find_site(connection)
        return site is not None and site.is_staying

    def dismiss_sites(self) -> list[int]:
        """Lets the sites go that have stayed, and returns them."""
        self.fail("`diamondc serve` is ending")
        staying = {number: x for number, x in self._sites.items() if x.is_staying}
        for site in staying.values():
            self._server.send(site.connection.number, protocol.Bye())
        return list(staying)

    def fail(self, reason: str) -> None:
        """Ends any pause, and gives an error to all askers that wait for text."""
        error = f"the sites cannot answer: {reason}"
        askers = list(self._waiting)
        self._waiting.clear()
        if pause := self._pause:
            if pause.asker:
                # Its answer must not go on with other weights, or after a long wait.
                pause.asker.failure = error
                askers += [pause.asker] if pause.is_busy else []
            self._end_pause(pause)
        for asker in askers:
            asker.tell({"error": error})

    def _fail_with(self, site: _Site, reason: str) -> None:
        if self._pause and site in self._pause.team:
            self.fail(f"site {self._label(site.connection.site)} {reason}")

    def _find_site(self, connection: SiteConnection) -> _Site | None:
        site = self._sites.get(connection.site)
        return site if site and site.connection is connection else None

    def _list_teams(self) -> list[list[_Site]]:
        """Returns the teams whose sites all train or stay, and are in contact."""
        able = {
            number: site
            for number, site in self._sites.copy().items()
            if (site.is_staying if self._record.result else site.is_training)
            and not (
                site.lacks_model or self._server.get_absence(site.connection.number)
            )
        }
        teams = self._spec.grid.list_teams()
        return [[able[x] for x in team] for team in teams if able.keys() >= set(team)]

    def _take_request(self, asker: Asker, request: Request | None) -> None:
        pause = self._pause
        if request is None:
            self._waiting.pop(asker, None)
            if pause and pause.asker is asker:
                pause.asker = None
                if pause.is_busy:
                    self._end_pause(pause)
        elif asker.failure and request.ids == asker.text:
            asker.tell({"error": asker.failure})
        # A site would take either of these for a breach of the protocol, and exit.
        elif max(request.ids) >= self.decoder.vocab_size:
            asker.tell({"error": "the prompt has a token that the model lacks"})
        elif not wire.is_sampling(request.sampling):
            error = (
                "the temperature must be at least 0, and the seed and `top_k` must fit "
                "64 bits"
            )
            asker.tell({"error": error})
        else:
            asker.failure = None
            self._waiting[asker] = request

    def _find_team(self) -> None:
        """Pauses a team that has stayed, or tells the askers what they wait for."""
        teams = self._list_teams()
        result = self._record.result
        if obstacle := self.find_obstacle(may_wait=True):
            self.fail(obstacle)
        elif teams and result:
            self._begin_pause(teams[0], get_model_step(result))
        else:
            awaited = "the sites to end their step" if teams else "the sites"
            absent = set(range(self._spec.num_sites)) - self._sites.keys()
            if absent and not teams:
                awaited = f"site {self._label(*sorted(absent))} to join and load"
            for asker in self._waiting:
                asker.note(f"waiting for {awaited} ...")

    def _begin_pause(self, team: list[_Site], step: int) -> None:
        self._pause = _Pause(team, step)
        if team[0].is_training:
            self._note(f"pausing after step {step:,} to answer `diamondc sample`")
        for site in team:
            self._ask(site, wire.Pause(step), _ExpectedReply([]))

    def _end_pause(self, pause: _Pause) -> None:
        self._pause = None
        if pause.team[0].is_training:
            self._note("the pause for `diamondc sample` is over")
        for site in pause.team:
            site.num_outdated = len(site.unanswered)
            self._server.send(site.connection.number, wire.Resume())

    def _advance(self, pause: _Pause) -> None:
        """Gives a paused team its next request, or lets it go."""
        for site in pause.team:
            if self._server.get_absence(site.connection.number):
                self._fail_with(site, "does not respond; ask again once it is back")
                return
        idle_seconds = 0.0 if pause.is_busy else time.monotonic() - pause.changed_at
        if not self._waiting:
            limit = self._idle_seconds if pause.team[0].is_training else math.inf
            if pause.asker is None or idle_seconds > limit:
                self._end_pause(pause)
        elif pause.asker and pause.asker in self._waiting:
            self._begin_request(pause, pause.asker)
        elif pause.asker and idle_seconds < TURN_SECONDS:
            for asker in self._waiting:
                asker.note("waiting for the answer to another `diamondc sample` ...")
        elif pause.num_ready == len(pause.team):
            self._begin_request(pause, next(iter(self._waiting)))

    def _begin_request(self, pause: _Pause, asker: Asker) -> None:
        """Sends the first stage the tokens that the team has not computed yet."""
        request = self._waiting.pop(asker)
        if asker is not pause.asker:
            asker.note(self._describe_pause(pause))
        ids = request.ids
        start = 0
        if pause.request and pause.request.uses_adapters == request.uses_adapters:
            start = count_cached(pause.request.ids, ids)
        chunks = [slice(start, len(ids))]
        if self.decoder.has_cache:
            chunks = list_chunks(start, len(ids))
        if not all(site.has_decoded for site in pause.team):
            asker.note("the sites are compiling for their first answer ...")
        if len(chunks) > CHUNKS_IN_FLIGHT:
            asker.note(f"the sites are reading {len(ids) - start:,} tokens ...")
        pause.unsent = deque(
            wire.Decode(
                start=chunk.start,
                tokens=ids[chunk],
                length=len(ids),
                sampling=list(request.sampling),
                vocab_size=request.vocab_size or self.decoder.vocab_size,
                uses_adapters=request.uses_adapters,
            )
            for chunk in chunks
        )
        pause.asker = asker
        pause.request = request
        pause.is_busy = True
        pause.changed_at = time.monotonic()
        for _ in range(min(len(chunks), CHUNKS_IN_FLIGHT)):
            self._send_chunk(pause, 0, pause.unsent.popleft())

    def _describe_pause(self, pause: _Pause) -> str:
        sites = self._label(*(site.connection.site for site in pause.team))
        text = (
            f"sites {sites} answer with the weights of step {pause.step:,} of "
            f"{self._spec.num_steps:,}, and can read the text"
        )
        if pause.team[0].is_training:
            idle = format_seconds(self._idle_seconds)
            text += f"; they train on once this command ends, or is idle for {idle}"
        if not self.decoder.has_cache:
            text += (
                "; an imported model has no cache, so each token takes as long as a "
                f"row of {self.decoder.num_positions:,} through all stages"
            )
        return text

    def _send_chunk(self, pause: _Pause, stage: int, chunk: wire.Decode) -> None:
        part = self._spec.job.parts[stage]
        layouts = self.decoder.list_outputs(part, len(chunk.tokens))
        draws = part.is_last and chunk.stop == chunk.length
        expected = _ExpectedReply(layouts, chunk.vocab_size if draws else 0)
        self._ask(pause.team[stage], chunk, expected)

    def _ask(
        self, site: _Site, message: wire.Pause | wire.Decode, expected: _ExpectedReply
    ) -> None:
        site.expected.append(expected)
        site.unanswered.append(message)
        self._server.send(site.connection.number, message)

    def _take_reply(
        self,
        pause: _Pause,
        site: _Site,
        sent: wire.Pause | wire.Decode,
        reply: wire.Decoded,
    ) -> None:
        if reply.failure == "checkpoint":  # Another team may have it.
            site.lacks_model = True
            if pause.asker is None:
                self._end_pause(pause)
        if reply.failure:
            self._fail_with(site, wire.FAILURES[reply.failure])
        elif isinstance(sent, wire.Pause):
            pause.num_ready += 1
        elif site is not pause.team[-1]:
            stage = pause.team.index(site) + 1
            self._send_chunk(pause, stage, replace(sent, arrays=reply.arrays))
        elif pause.unsent:
            self._send_chunk(pause, 0, pause.unsent.popleft())
        elif reply.token is not None:
            assert pause.asker and pause.request
            for member in pause.team:
                member.has_decoded = True
            pause.is_busy = False
            pause.changed_at = time.monotonic()
            pause.asker.text = [*pause.request.ids, reply.token]
            pause.asker.notes.clear()
            pause.asker.tell({"result": reply.token})
