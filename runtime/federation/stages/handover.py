"""Ends a served pipeline: the coordinator collects the model from its stages.

The model may not fit in the coordinator's memory. It is therefore asked for in parts,
and each part is written to the checkpoint before the next is asked for. Frozen weights,
such as the base model under LoRA, do not cross a link: the coordinator makes them as
the sites did, for one stage at a time. The parts also stay in the spool until the
checkpoint is whole, so that after a restart of either end, only what is missing is
sent. The checkpoint has the model, and no optimizer. If the pipeline has replicas that
may differ, the model is their mean.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from diamond.runtime.actors.event_loop import POLL_SECONDS
from diamond.runtime.actors.messages import DTYPES, Array, Layouts, Message, is_count
from diamond.runtime.checkpoints import leaves
from diamond.runtime.checkpoints.parts import StreamedStore
from diamond.runtime.console.gauge import Gauge
from diamond.runtime.federation import protocol
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.handover import AWAY_SECONDS
from diamond.runtime.federation.coordinator.reception import Reception
from diamond.runtime.federation.expectations import Expected
from diamond.runtime.federation.results import get_model_step, make_finish
from diamond.runtime.federation.stages.disclosure import IN_GENERAL
from diamond.runtime.federation.stages.study import NamedLayouts, StageModel, StageStudy
from diamond.runtime.federation.study import count_bytes
from diamond.runtime.storage.run_layout import DISCLOSURES, MAX_INPUTS_BYTES
from diamond.runtime.storage.untrusted_json import check_type, parse_json

_EXPECT_OFFER = Expected(
    protocol.HasModel.kind, {"inputs": partial(is_count, limit=MAX_INPUTS_BYTES)}
)


class _StoppedError(Exception):
    """The user has stopped the coordinator, or a site has stayed away too long."""


def _count_part(part: NamedLayouts) -> int:
    return count_bytes([*part.values()])


def _average(replicas: Sequence[Array]) -> Array:
    """Returns the mean of an array's replicas, rounded as `read_weights` rounds it."""
    if len(replicas) == 1:
        return replicas[0]
    return np.asarray(np.mean(replicas, axis=0, dtype=np.float64), replicas[0].dtype)


class StageHandover:
    """Serves the sites of a pipeline once training has ended.

    Args:
        study: The planned run.
        reception: Delivers the sites' messages. Its record has the result.
    """

    def __init__(self, study: StageStudy, reception: Reception) -> None:
        self._study, self._reception = study, reception
        self._record = record = reception.record
        assert record.result is not None
        self._step = get_model_step(record.result)
        self._finish = make_finish(record.result, record.find_history(self._step))
        # Each connection that has been told the result has the time at which it was
        # last asked for something here. That is infinite while it owes nothing.
        self._asked_at: dict[int, float] = {}
        # These sites wait for a request, each with the size of its preprocessing.
        self._waiting: dict[int, tuple[Guest, int]] = {}
        self._inputs: dict[str, Any] = {}
        self._last_seen = time.monotonic()

    def run(self, should_stop: Callable[[], bool], patience: float) -> None:
        """Saves the model, and then lets the sites go.

        This also returns if a site that is needed has been away for `AWAY_SECONDS`. A
        site is dropped if it owes an answer, and its messages make no progress for
        `patience` seconds.
        """
        self._should_stop, self._patience = should_stop, patience
        record, reception = self._record, self._reception
        with contextlib.suppress(_StoppedError):
            if not record.has_model:
                self._save_model()
            while left := sorted({*range(self._study.num_sites)} - {*record.served}):
                self._receive(left[0])
                while self._waiting:
                    _, (guest, _) = self._waiting.popitem()
                    self._asked_at[guest.connection] = time.monotonic()
                    reception.dismiss(guest)

    def _save_model(self) -> None:
        """Writes the checkpoint of the final model, and how to prepare its inputs."""
        study, run = self._study, self._study.job.store.run
        models = [study.list_model(stage) for stage in range(study.num_stages)]
        # These arrays take no memory, and only tell the store the shapes.
        shapes: dict[str, Any] = {"step": np.asarray(self._step, np.int32)}
        for part in (x for model in models for x in (*model.parts, model.frozen)):
            for name, (dtype, shape) in part.items():
                shapes[name] = np.broadcast_to(np.zeros((), DTYPES[dtype]), shape)
        store = StreamedStore(run.checkpoints, self._iter_arrays(models))
        store.best_step = self._step
        store.save(self._step, shapes, study.job.store.meta | {DISCLOSURES: IN_GENERAL})
        # A later model is from a run with other settings, and would hide this one.
        store.discard_after(self._step)
        # Site 0 sends its tokenizer only if it differs from the coordinator's.
        if tokenizer := self._reception.tokenizer:
            self._inputs.setdefault("tokenizer", tokenizer)
        session = study.session
        run.write_inputs({**self._inputs, **session.inputs}, session.model_files)
        self._record.has_model = True
        self._reception.save_record()

    def _iter_arrays(self, models: Sequence[StageModel]) -> Iterator[tuple[str, Any]]:
        """Yields each array of the model with its name, stage by stage."""
        yield "step", np.asarray(self._step, np.int32)
        fetched = sum(_count_part(part) for model in models for part in model.parts)
        # The checkpoint matters more than the parts that a restart would need.
        spool = self._reception.spool
        spool.reserved_bytes = fetched + sum(
            _count_part(model.frozen) for model in models
        )
        gauge = Gauge("collecting the model", fetched, self._reception.note)
        for stage, model in enumerate(models):
            sites = self._study.list_suppliers(stage)
            label = f"site{'s' * (len(sites) > 1)} {self._reception.label(*sites)}"
            self._reception.note(f"training has ended; fetching from {label}")
            for index, part in enumerate(model.parts):
                copies = [self._fetch(x, index, [*part.values()]) for x in sites]
                gauge.add(_count_part(part))
                for name, *replicas in zip(part, *copies, strict=True):
                    yield name, _average(replicas)
                spool.reserved_bytes -= _count_part(part)
            if model.frozen:
                arrays = leaves.to_arrays(self._study.init(stage))
                yield from ((name, arrays.pop(name)) for name in model.frozen)
                arrays.clear()
                spool.reserved_bytes -= _count_part(model.frozen)

    def _fetch(self, site: int, index: int, layouts: Layouts) -> Sequence[Array]:
        """Returns one part of a stage, and asks again whenever the site reconnects."""
        has_inputs = site == index == 0
        while True:
            if site in self._waiting:
                guest, size = self._waiting.pop(site)
                inputs: Layouts = [("uint8", (size,))] if has_inputs else []
                expected = Expected(protocol.Model.kind, {}, layouts + inputs)
                name = f"model-{site}-{index}"
                self._reception.hub.expect(guest.connection, expected.kind, name)
                self._ask(guest, protocol.SendPart(index), expected)
            if not (model := self._receive(site)):
                continue
            try:
                if has_inputs:
                    text = model.arrays[-1].tobytes()
                    self._inputs = check_type(dict, parse_json(text))
            except (ValueError, TypeError):
                self._reception.drop(guest, "sent a model with malformed preprocessing")
                continue
            self._waiting[site] = guest, size
            return model.arrays[: len(layouts)]

    def _ask(self, guest: Guest, message: Message, answer: Expected) -> None:
        guest.owed.expect([answer])
        self._asked_at[guest.connection] = time.monotonic()
        self._reception.send(guest, message)

    def _receive(self, needed: int) -> protocol.Model | None:
        """Handles one event while a site is `needed`, and returns any part in it."""
        reception, now = self._reception, time.monotonic()
        if any(guest.site == needed for guest in list(reception.guests.values())):
            self._last_seen = now
        if self._should_stop() or now > self._last_seen + AWAY_SECONDS:
            raise _StoppedError
        for guest in reception.list_ready():
            if guest.connection not in self._asked_at:
                self._ask(guest, self._finish, _EXPECT_OFFER)
            asked_at = self._asked_at[guest.connection]
            reception.drop_if_hung(guest, asked_at, self._patience)
        match reception.receive(POLL_SECONDS):
            case guest, protocol.SiteReady() as ready:
                reception.admit(guest, ready, self._study)
            case guest, protocol.HasModel(size):
                self._asked_at[guest.connection] = math.inf
                self._waiting[guest.site] = guest, size
            case guest, protocol.Model() as model:
                self._asked_at[guest.connection] = math.inf
                return model
            case guest, str(reason) if guest.site not in self._record.served:
                self._waiting.pop(guest.site, None)
                label = reception.label(guest.site)
                reception.note(f"site {label} {reason}; waiting for it, or Ctrl-C")
        return None
