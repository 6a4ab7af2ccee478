"""Answers the coordinator's requests for text at a site, and refuses those out of turn.

All of this runs on the thread that trains, between two steps. The device thus never
holds a cache beside a step's activations. To the rest of the run, a pause looks like a
slow step.
"""

from collections.abc import Callable

import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.step.state import State
from diamond.compiler.step.task import Params
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.failures import format_reason, is_out_of_memory
from diamond.runtime.federation.generation.protocol import (
    Decode,
    Decoded,
    Pause,
    Resume,
    is_sampling,
)
from diamond.runtime.federation.generation.stages import open_stage_decoder
from diamond.runtime.federation.messages.protocol import Bye, refuse, require
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.inference.decoders import Sampling, disable_adapters


class Responder:
    """Generates text with one stage. Only a site that has agreed to that has one.

    Attributes:
        max_bytes: The most that the arrays of a Decode can have. It is known from the
            first pause on, so that a site's start has nothing more to trace.
    """

    def __init__(self, spec: PipelineSpec, stage: int, note: NoteFn) -> None:
        self._part = spec.job.parts[stage]
        self._executables = spec.get_program(stage).island.program.executables
        self._decoder = open_stage_decoder(spec.job)
        self._train = spec.session.scheme.train
        self._note = note
        self.max_bytes = 0
        self.reset()

    def reset(self) -> None:
        """Forgets any pause, and frees all that it has held."""
        self._pause: Pause | None = None
        self._is_paused = False
        self._failure: str | None = None
        self._layers: dict[bool, Params] = {}  # by whether the adapters apply
        self._num_known = 0  # The decoder has computed so many tokens of the text.
        self._decoder.clear()

    def handle(self, link: Link, message: Message) -> None:
        """Acts on a message of the coordinator, or raises `PolicyError`."""
        match message:
            case Pause():
                require(self._pause is None, "a pause within a pause")
                self._pause = message
            case Resume():
                require(self._pause, "the end of a pause that has not begun")
                if not self._is_paused:
                    link.send(Decoded())
                self.reset()
            case Decode():
                require(self._is_paused, "text outside a pause")
                require(self._failure or self._is_sound(message), "malformed text")
                link.send(self._attempt(lambda: self._decode(message)))
            case _:
                refuse("more after the last step")

    def pause_if_asked(
        self, step: int, state: State | None, link: Link, wait: Callable[[], None]
    ) -> None:
        """Answers until Resume, if the coordinator has asked for a pause at `step`.

        Args:
            step: The number of steps that the stage has taken.
            state: Its state after those, or None if the site lacks it.
            link: Leads to the coordinator.
            wait: Waits for a message, and gives any `DecodingRequest` to `handle`.
        """
        if self._pause is None or self._pause.step != step:
            return
        self._note(f"answering the coordinator's prompts, as of step {step:,}")
        self._is_paused = True
        try:
            link.send(self._attempt(lambda: self._prepare(state)))
            while self._is_paused:
                wait()
        finally:
            self.reset()

    def answer_until_bye(self, link: Link, step: int, state: State | None) -> None:
        """Answers after Stay, with the final model's `state` if the site has it."""
        self._note("staying to answer the coordinator's prompts, until it stops")

        def wait() -> None:
            self.handle(link, link.receive())

        while not isinstance(message := link.receive(), Bye):
            self.handle(link, message)
            self.pause_if_asked(step, state, link, wait)

    def _attempt(self, compute: Callable[[], Decoded]) -> Decoded:
        """Returns the reply of `compute`, unless something in this pause has failed."""
        if self._failure:
            return Decoded(failure=self._failure)
        try:
            reply = compute()
        # The training state is only read here, so no error is worth the run's steps.
        except Exception as error:
            self._note(as_warning(f"a prompt has failed: {format_reason(error)}"))
            reply = Decoded(failure="memory" if is_out_of_memory(error) else "other")
        self._failure = reply.failure
        return reply

    def _prepare(self, state: State | None) -> Decoded:
        if state is None:
            return Decoded(failure="checkpoint")
        # These are the weights that an evaluation takes, such as those of `average`.
        if not self._decoder.reads_variables:
            state = state._replace(variables=None)
        layers = self._executables.consolidate(state, keeps_dims=True)
        self._layers = {True: self._executables.padding.to_true(layers)}
        largest = self._decoder.list_inputs(self._part, self._decoder.max_chunk)
        self.max_bytes = count_bytes(largest)
        return Decoded()

    def _is_sound(self, request: Decode) -> bool:
        decoder = self._decoder
        return (
            0 < len(request.tokens) <= decoder.max_chunk
            and max(request.tokens) < decoder.vocab_size
            and request.start <= self._num_known
            and request.stop <= request.length <= decoder.num_positions
            and request.vocab_size > 0
            and is_sampling(request.sampling)
            and request.layouts == decoder.list_inputs(self._part, len(request.tokens))
        )

    def _decode(self, request: Decode) -> Decoded:
        if request.uses_adapters not in self._layers:
            tensors = flatten_mapping(self._layers[True], sep=".")
            tensors = disable_adapters(tensors, self._train)
            self._layers[False] = unflatten_mapping(tensors, sep=".")
        layers = self._layers[request.uses_adapters]
        arrays = self._decoder.compute(self._part, layers, request)
        self._num_known = request.stop
        if not (self._part.is_last and arrays):
            return Decoded(arrays=arrays)
        logits = arrays[0][: request.vocab_size]
        if not np.isfinite(logits.max()):
            return Decoded(failure="overflow")
        return Decoded(Sampling(*request.sampling).draw(logits, request.length - 1))
