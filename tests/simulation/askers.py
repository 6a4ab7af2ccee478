"""Plays people who talk to the model through the stages, while the faults strike.

The stories' model knows no text, so each stage computes a checksum of the tokens that
it has kept. That shows a stale cache, and stages that answer with different steps. The
socket is left out, and the askers call the coordinator's relay.
"""

import contextlib
import zlib
from functools import partial

import numpy as np

from diamond.runtime.federation.generation import stages
from diamond.runtime.federation.generation.listener import Listener
from diamond.runtime.federation.generation.relay import Asker
from diamond.runtime.federation.generation.responder import Responder
from diamond.runtime.inference.decoders import CHUNK_TOKENS, Sampling
from diamond.runtime.inference.served import Request

VOCAB_SIZE = 251
MAX_WAITED_STEPS = 5  # A request gets a token or an error before so many have ended.


def _choose_token(ids):
    return zlib.crc32(bytes(ids)) % VOCAB_SIZE


class ChecksumDecoder(stages.StageDecoder):
    num_positions = 4096
    vocab_size = VOCAB_SIZE
    max_chunk = CHUNK_TOKENS
    has_cache = True
    reads_variables = False

    def __init__(self, world, job):
        self._world = world
        self.clear()

    def _list_cut(self, block, num_tokens):
        return [("int64", (2,))]

    def compute(self, part, layers, request):
        self._ids[request.start :] = request.tokens
        token = _choose_token(self._ids)
        own = np.array([self.step, token])
        agrees = all(np.array_equal(own, x) for x in request.arrays)
        self._world.require(agrees, "two stages answer with different steps or texts")
        if not part.is_last:
            return [own]
        return [np.arange(VOCAB_SIZE) == token] * (request.stop == request.length)

    def clear(self):
        self._ids = []
        self.step = None


class Askers:
    """Starts a story's askers whenever the coordinator takes requests."""

    def __init__(self, operator):
        self._operator = operator
        self._world = operator.world
        self._open_relays = set()

    def install(self, patches):
        def note_step(responder, state):
            responder._decoder.step = state and int(state.step)

        patches.replace(stages.generates_text, lambda session: True)
        patches.replace(
            stages.open_stage_decoder, partial(ChecksumDecoder, self._world)
        )
        patches.call_before(Responder, "_prepare", note_step)
        patches.setattr(
            Listener, "listening", lambda listener, *_: self._asking(listener._relay)
        )

    def end_stay(self):
        """Presses Ctrl-C once the sites have stayed for a while."""
        operator = self._operator
        while self._world.wait_until(lambda: operator.invariants.has_model):
            self._world.scheduler.sleep(self._world.story.stay_seconds)
            if operator.invariants.has_model:
                operator.coordinator.stop()

    @contextlib.contextmanager
    def _asking(self, relay):
        self._open_relays.add(relay)
        for _ in range(self._world.story.num_askers):
            self._world.scheduler.spawn(partial(self._keep_asking, relay))
        try:
            yield
        finally:
            self._open_relays.remove(relay)

    def _keep_asking(self, relay):
        world = self._world
        while relay in self._open_relays:
            self._chat(relay)
            # Askers that kept taking turns would hold the training up for ever.
            if not self._operator.invariants.has_model:
                self._operator.wait_for("ends a step", seconds=300)
            world.scheduler.sleep(world.scheduler.random.uniform(1, 20))

    def _chat(self, relay):
        """Asks for a few tokens, and may then idle, or press Ctrl-C before that."""
        world = self._world
        draw = world.scheduler.random
        replies = []

        def tell(line):
            if "note" not in line:
                replies.append(line)
                world.notify()

        asker = Asker(tell)
        ids = [draw.randrange(2) for _ in range(draw.choice([1, 3, 40]))]
        patience = 200 if world.story.cues else draw.choice([0.3, 3, 200, 200])
        for _ in range(3):
            first_step = world.moments["ends a step"]
            relay.submit(asker, Request(list(ids), Sampling(0), None, True))
            world.wait_until(lambda: replies, patience)
            if relay not in self._open_relays:
                return
            num_waited = world.moments["ends a step"] - first_step
            world.require(num_waited < MAX_WAITED_STEPS, "a prompt is passed over")
            if not replies:
                break
            if "error" in (reply := replies.pop()):
                world.log(f"`sample` exits: {reply['error']}")
                world.note_recovery("an answer ends with an error")
                break
            world.require(reply["result"] == _choose_token(ids), "a token is wrong")
            ids.append(reply["result"])
        else:
            world.note_recovery("a prompt is answered")
            world.scheduler.sleep(draw.choice([0, 0, 0, 5, 70]))
        relay.submit(asker, None)
