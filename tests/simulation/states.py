"""Keeps its own account of what the sites train, and checks each state against it.

1. A saved state has the weights of SGD on one device, if training is synchronous.
   Otherwise, the replicas agree after each exchange.
2. A site restores exactly what it has saved or received for the checkpoint of a start.
3. A received state is one that was saved, with the residuals of its own replica only.
4. A whole replica that returns keeps its own optimizer, and begins without residuals.
5. The final model is the mean of the replicas, or one of them under a quorum.
6. A site that trains has the Hub's weights on its own disk.
7. Under privacy, each step that a site has computed is counted on its disk.
"""

import json
from collections import Counter, defaultdict
from typing import NamedTuple

import jax
import numpy as np

from diamond.runtime.actors.rounds.replica import ReplicaStepper
from diamond.runtime.actors.stages.step import StageStepper
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE
from diamond.runtime.base.storage.sites import FIRST_STEP
from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.federation.messages.protocol import SUMMARY
from diamond.runtime.federation.state.site_store import SiteStore
from tests.simulation.hub import BASE_NAME
from tests.simulation.scheduler import get_process
from tests.simulation.survey import Checkpoint, read_checkpoints
from tests.simulation.training import Update

TOLERANCE = 1e-10


class History(NamedTuple):
    """One start of training, with the `Update` of each zero-based step."""

    start: Checkpoint
    updates: list
    num_stages: int = 0


class States:
    """All states that the sites have had.

    Attributes:
        latest: The name of the latest history.
        saved: For each checkpoint, the arrays that each host has trained.
        restored: Likewise those from which it has gone on, which may be another's.
    """

    def __init__(self, world, coordinator):
        self._world = world
        self._require = world.require
        self._coordinator = coordinator
        self.histories = {None: History(Checkpoint(0, None), [])}
        self.latest = None
        self.saved = defaultdict(dict)
        self.restored = defaultdict(dict)
        self._received = defaultdict(lambda: defaultdict(list))
        self._optimizers = defaultdict(set)  # Each whole replica has had these.
        self._num_private_steps = Counter()  # This goes by the name in a ledger.

    @property
    def _settings(self):
        return self._coordinator.settings

    def install(self, patches):
        patches.call_before(SiteStore, "save", self._check_saved)
        patches.call_before(SiteStore, "adopt", self._check_received)
        patches.call_after(StageStepper, "restore", self._check_restored)
        patches.call_after(StageStepper, "_take_step", self._note_group)
        patches.call_after(ReplicaStepper, "restore", self._check_restored)
        patches.call_after(ReplicaStepper, "_take_lead", self._check_newcomer)
        patches.call_after(ReplicaStepper, "_finish_step", self._note_optimizer)
        if self._settings.is_adapted:
            patches.call_before(StageStepper, "restore", self._check_base)
        if self._settings.is_private:
            patches.call_after(ReplicaStepper, "_step", self._check_ledger)

    def begin(self, history, start):
        settings = self._settings
        updates = self.histories[start.history].updates[: start.step]
        first_step = sum(x.file != settings.file for x in updates)
        # A file keeps the step for which it was described, also if a loss follows.
        [description, *_] = self._world.records.latest["gathered"][SUMMARY]
        first_step = max(first_step, (description or {}).get(FIRST_STEP, 0))
        updates += [
            Update(
                settings.rate, settings.num_replicas, settings.file, step - first_step
            )
            for step in range(start.step, settings.num_steps)
        ]
        self.histories[history] = History(start, updates, settings.num_stages)
        self.latest = history

    def is_undone(self, checkpoint):
        """Returns whether the latest history does not lead through a checkpoint."""
        end = Checkpoint(len(self.histories[self.latest].updates), self.latest)
        while end.history not in (checkpoint.history, None):
            end = self.histories[end.history].start
        return checkpoint.step > end.step

    def get_rate(self, checkpoint):
        return self.histories[checkpoint.history].updates[checkpoint.step - 1].rate

    def _get_history(self):
        """Returns the history under which the calling site was last told to train."""
        return self._world.records.get_followed()["history"]

    def _note_group(self, stepper, batch):
        updates = self.histories[self._get_history()].updates
        step = int(stepper.state.step) - 1
        group = tuple(stepper.duties.mailbox.inbox.instruction.group)
        weights = leaves.name_leaves({"params": stepper.state.params})
        names = filter(self._is_trained, weights)
        groups = dict(updates[step].groups) | dict.fromkeys(names, group)
        updates[step] = updates[step]._replace(groups=frozenset(groups.items()))

    def _is_trained(self, name):
        field, _, path = name.partition("/")
        return field == "params" and self._settings.trains(path)

    def _check_saved(self, store, state, history, **_):
        host = get_process().host
        step = int(state.step)
        self._require(
            history == self._get_history(),
            f"{host} saves step {step} under a history that its backup does not name",
        )
        saved = self.saved[Checkpoint(step, history)]
        arrays = saved[host] = _copy_arrays(state)
        references = []
        if self._settings.is_exact:
            updates = tuple(self.histories[history].updates[:step])
            training = self._world.training
            reference = training.get_reference(is_adapted=self._settings.is_adapted)
            weights, _ = reference.compute(updates)
            references = [weights]
        elif self._settings.agrees_at(step):
            references = [x for x in saved.values() if x.keys() == arrays.keys()]
        for reference in references:
            for name in arrays:
                if name.startswith(("params/", "rules/")):
                    self._require(
                        _is_close(arrays[name], reference[name]),
                        f"{host} has a wrong `{name}` after step {step}",
                    )

    def _check_received(self, store, state, history, *_, is_from_other_replica):
        host = get_process().host
        checkpoint = Checkpoint(int(state.step), history)
        arrays = _copy_arrays(state)
        residuals = _select(arrays, "mixers/")
        for name in arrays.keys() - residuals.keys():
            originals = self._list_saved(checkpoint, name)
            self._require(
                any(np.array_equal(arrays[name], x) for x in originals),
                f"{host} has got a `{name}` that nobody has saved at {checkpoint.step}",
            )
        own = self.saved[checkpoint].get(host, {})
        if not _is_part_of(_select(arrays, "optimizer/"), own):
            self._require(_are_zero(residuals), f"{host} has got another's residuals")
        elif not (is_from_other_replica or self._received[checkpoint][host]):
            self._require(_is_part_of(residuals, own), f"{host} has lost its residuals")
        self._received[checkpoint][host].append(arrays)

    def _check_restored(self, stepper, instruction):
        is_replica = isinstance(stepper, ReplicaStepper)
        # A whole replica catches up from the means of exchanges, without a checkpoint.
        if instruction.step == 0 or (is_replica and instruction.catches_up):
            return
        host = get_process().host
        history = self._get_history()
        checkpoint = self.histories[history].start
        if checkpoint.step != instruction.step:
            checkpoint = Checkpoint(instruction.step, history)
        arrays = self.restored[checkpoint][host] = _copy_arrays(stepper.state)
        received = self._received[checkpoint].get(host, [])
        originals = [self.saved[checkpoint].get(host, {}), *received]
        self._require(
            any(_is_part_of(arrays, original) for original in originals),
            f"{host} has restored another state than its own of step {checkpoint.step}",
        )

    def _check_base(self, stepper, instruction):
        # The compiled programs are shared, and so have read another copy.
        host = get_process().host
        folder = self._world.locate_project(host) / BASE_NAME
        for name, content in self._world.training.base_files.items():
            is_equal = (folder / name).read_bytes() == content
            self._require(is_equal, f"{host} trains with a wrong `{name}`")

    def _check_ledger(self, stepper, *_):
        process = get_process()
        ledger = json.loads((process.command.run_dir / PRIVACY_FILE).read_bytes())
        [(name, booking)] = ledger["runs"].items()
        # A person who copies a directory copies its count too.
        key = name, process.command.run_dir.stat().st_ino
        self._num_private_steps[key] += 1
        self._require(
            self._num_private_steps[key]
            <= sum(booking["drawn"].values())
            <= booking["steps"],
            f"{process.host} has computed a private step that its budget lacks",
        )

    def _note_optimizer(self, stepper, pending):
        self._optimizers[get_process().host].add(_hash_optimizer(stepper.state))

    def _check_newcomer(self, stepper, instruction, profiler):
        if instruction.rank not in instruction.newcomers:
            return
        host = get_process().host
        arrays = _copy_arrays(stepper.state)
        residuals = _select(arrays, "mixers/")
        self._require(_are_zero(residuals), f"{host} returns with old residuals")
        is_own = _hash_optimizer(stepper.state) in self._optimizers[host]
        if _are_zero(_select(arrays, "optimizer/")):
            directories = self._world.list_directories(host)
            checkpoints = [x for path in directories for x in read_checkpoints(path)]
            is_own |= all(map(self.is_undone, checkpoints))
            is_own |= any(x.name == "other" for x in directories)
        self._require(is_own, f"{host} returns without its own optimizer")

    def check_model(self, model, checkpoint, *, may_be_of_one):
        weights = defaultdict(list)
        for arrays in (self.saved[checkpoint] | self.restored[checkpoint]).values():
            for name in filter(self._is_trained, arrays):
                weights[name].append(arrays[name])
        self._require(weights, f"nobody has trained the model of {checkpoint}")
        for name, replicas in weights.items():
            allowed = [np.mean(replicas, axis=0)]
            if may_be_of_one:
                allowed += self._list_saved(checkpoint, name)
            self._require(
                any(_is_close(model[name], array) for array in allowed),
                f"the final model has a wrong `{name}`",
            )

    def _list_saved(self, checkpoint, name):
        return [x[name] for x in self.saved[checkpoint].values() if name in x]


def _copy_arrays(state):
    """Returns a state's arrays by name, without the dim of replicas."""
    named = leaves.name_leaves(state)
    return {name: np.array(array).squeeze() for name, array in named.items()}


def _hash_optimizer(state):
    return hash(
        tuple(np.asarray(x).tobytes() for x in jax.tree.leaves(state.optimizer))
    )


def _select(arrays, word):
    return {name: array for name, array in arrays.items() if word in name}


def _are_zero(arrays):
    return not any(array.any() for array in arrays.values())


def _is_part_of(arrays, whole):
    return all(np.array_equal(array, whole.get(name)) for name, array in arrays.items())


def _is_close(array, expected):
    return np.abs(array - expected).max(initial=0) <= TOLERANCE
