"""Watches a story, and ends it as soon as the run has lost work or could lose some.

1. A save is recorded only once all sites have it, or a whole team of a quorum.
2. No start is older than the newest recorded step that the disks still have.
3. Only a fault or a person's consent removes the newest, the best or an archived step,
   from any site or from the record. A stage that trains has its part of the best.
4. What a rollback has undone leaves the record and the disks, and old steps go too.
5. The record and the copies name the settings with which each step was trained.
6. Once faults cease, a recent step and the best again outlive any one disk.
7. `serve` exits with 0 only if it has the best model, or has said that this is lost.
   Its log has each evaluation once, and each site that it has let go has that model.
8. A second round goes on from the last step of the first, whichever disk is lost.

`consent.py` checks that people were asked before any step is given up.
`states.py` checks the arrays, and `records.py` the backups of the record.
`operators.py` requires progress, and that each error is expected and its advice works.
`reports.py` requires a cause for each warning. The scheduler reports any thread that
dies of an exception.
"""

import json

from diamond.runtime.actors.journal import Journal
from diamond.runtime.base.storage.run_layout import format_step_name
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.federation.site.progress import ProgressLink
from diamond.runtime.federation.site.stages.stage import StageSite
from tests.simulation.consent import Consent
from tests.simulation.disks import read_arrays, read_manifest
from tests.simulation.scheduler import COORDINATOR, get_process
from tests.simulation.states import States
from tests.simulation.survey import Checkpoint, Survey, list_kept, read_checkpoints
from tests.simulation.training import ARCHIVE_EVERY, parse_scheme

CALM_SECONDS = 20.0  # This long after a fault or a start, the copies have caught up.
MAX_COPY_LAG = 6  # They are then at most so many steps behind.
MAX_KEPT = 3  # These are the two newest steps and the best.


class Invariants:
    """Keeps its own account of which checkpoints the run must have.

    Attributes:
        step: The step that training has reached.
        starts: The step of each start so far.
        has_model: Whether the coordinator has recorded the arrival of the model.
        promised_step: The next start must not be earlier, unless a fault comes first.
    """

    def __init__(self, world, coordinator):
        self._world = world
        self._require = world.require
        self._coordinator = coordinator
        self._states = States(world, coordinator)
        self.consent = Consent(world, coordinator)
        self.promised_step = 0
        self.step = 0
        self.starts = []
        self.has_model = False
        self._recorded = []  # These are in the record that was last written.
        self._ever_recorded = set()
        # These were recorded, and neither a fault nor a later start has undone them.
        self._completed = set()
        self._archived = set()
        self._instances = set()  # Each host has been seen to keep these checkpoints.
        self._nothing_to_copy_until = 0.0
        self._first_logged_step = 0
        self._adapters = {}  # Each stage's host has last ended with these arrays.

    @property
    def _settings(self):
        return self._coordinator.settings

    @property
    def _best_step(self):
        """The loss falls until the story's best step, which a first round may lack."""
        return min(self._world.story.best_step, self._settings.num_steps)

    def survey(self):
        return Survey(self._world, self._settings)

    def install(self, patches):
        self._states.install(patches)
        self._world.records.observers.append(self._note_record)
        self._world.disks.observers.append(self.consent.note_write)
        patches.call_after(Journal, "log_event", self._note_event)
        patches.call_before(ProgressLink, "_show_metrics", self._check_shown)
        patches.call_after(StageSite, "_obtain_adapters", self._note_adapters)

    def _note_adapters(self, site, *_):
        run = site.spec.job.store.run.final_model
        [step] = run.list_saved_steps()
        arrays = read_arrays(run.checkpoints / format_step_name(step))
        self._adapters[get_process().host] = arrays

    def _check_shown(self, link, message):
        is_allowed = message.loss is None or self._settings.num_stages > 1
        self._require(is_allowed, "a replica is told the loss of others")

    def _note_event(self, journal, event, **fields):
        if event == "begun":
            self._check_start(fields["step"])
        elif event == "met":
            self.step = fields["step"]
            self._world.announce("ends a step")

    def _note_record(self):
        record = self._world.records.latest
        self.has_model = record["has_model"] and record["result"] is not None
        self._recorded = [Checkpoint(*entry) for entry in record["saved"]]
        if record["history"] and record["history"] not in self._states.histories:
            start = max(self._recorded, default=Checkpoint(0, None))
            self._require(start.step == self.step, f"the record ends at {start.step}")
            self._states.begin(record["history"], start)
        if new := set(self._recorded) - self._ever_recorded:
            self._ever_recorded |= new
            self.consent.note_recorded(list_kept(record))
            survey = self.survey()
            self.note_masked_saves(survey)
            previous = max(set(self._recorded) - new, default=None)
            if previous is None or previous in survey.find_copied():
                # Nothing is saved during a pause for a chat, so nothing is copied.
                self._nothing_to_copy_until = self._world.scheduler.now
            # A site may have lost its disk since it reported the save.
            surviving = new & survey.find_surviving()
            self._completed |= surviving
            # A rebuild accepts a checkpoint whose stages come from different teams.
            if self._coordinator.is_training or not self._coordinator.num_rebuilds:
                self._check_savers(max(new))
            if self._coordinator.is_training:
                self._note_archived(surviving & survey.find_at_sites())
                self._check_record(record)
                self._check_stages(survey, max(new))
                self._check_copies(survey)
            self._check_disks(survey)
            self._world.announce(f"records step {max(new).step}")
            self._world.announce("records a checkpoint")

    def note_masked_saves(self, survey):
        """The first site's save is recorded, but under masks it takes those of all."""
        if self._settings.is_masked:
            whole = survey.find_at_sites().intersection(self._recorded)
            self._completed |= whole
            self._note_archived(self._completed)

    def _note_archived(self, checkpoints):
        self._archived |= {x for x in checkpoints if x.step % ARCHIVE_EVERY == 0}

    def _check_start(self, step):
        self._world.log(f"training starts from step {step}")
        self._world.note_disturbance(seconds=0)
        survey = self.survey()
        self.note_masked_saves(survey)
        self._require(
            step >= self.promised_step,
            f"the run had ended at step {self.promised_step}, and one disk has cost it",
        )
        self.promised_step = 0
        self.consent.check_start(step, survey)
        # The site whose report has recorded this step may have lost it just then.
        started = {x for x in self._recorded if x.step == step}
        self._completed |= started & survey.find_surviving()
        if self._settings.num_stages == 1 and not self._settings.is_masked:
            # Whole replicas do not wait for the only one that has finished a save.
            later = {x for x in self._completed if x.step > step}
            self._completed -= later - survey.find_redundant()
        newest = max((x.step for x in self._completed), default=0)
        self._require(step >= newest, f"the saved step {newest} was given up unasked")
        self._check_disks(survey)
        self._archived = {x for x in self._archived if x.step <= step}
        self.step = step
        self.starts.append(step)

    def _check_savers(self, checkpoint):
        settings = self._settings
        needs_all = settings.num_stages > 1 and not settings.has_quorum
        needed = settings.num_sites if needs_all else settings.num_stages
        count = len(self._states.saved[checkpoint])
        self._require(count >= needed, f"{checkpoint} is recorded after {count} saves")

    def _check_record(self, record):
        archived = {Checkpoint(*entry) for entry in record["archived"]}
        steps = [checkpoint.step for checkpoint in self._recorded]
        is_tidy = steps == sorted(set(steps))[:MAX_KEPT]
        self._require(is_tidy, f"the record has the steps {steps}")
        lacking = (self._archived - archived) | (self.find_best() - {*self._recorded})
        self._require(not lacking, f"the record lacks {lacking}")
        for step, history in archived:
            fits = (
                self._states.histories[history].num_stages == self._settings.num_stages
            )
            self._require(fits, f"the record has archived step {step} of another cut")
        for checkpoint in [*self._recorded, *archived]:
            is_undone = self._states.is_undone(checkpoint)
            self._require(not is_undone, f"the record has the undone {checkpoint}")
            metas = [meta for last, meta in record["former"] if checkpoint.step <= last]
            self._check_rate(checkpoint, [*metas, record["meta"]][0], "the record")

    def _check_rate(self, checkpoint, meta, place):
        optimizer = parse_scheme(meta["scheme"]).train.optimizer
        rate = dict(optimizer.arguments)["learning_rate"]
        self._require(
            rate == self._states.get_rate(checkpoint),
            f"{place} of step {checkpoint.step} names a rate that it never had",
        )

    def _check_disks(self, survey):
        protected = {*sorted(self._completed)[-1:], *self._archived, *self.find_best()}
        for step, _ in sorted(protected - survey.find_surviving()):
            self._require(False, f"the last instance of step {step} was deleted")
        instances = {
            (host, checkpoint)
            for host, held in survey.held.items()
            for checkpoint, meta in held.items()
            if checkpoint in self.find_best() or meta.get("archived")
        }
        for host, checkpoint in self._instances - instances:
            is_needed = checkpoint in (*self._archived, *self.find_best())
            self._require(not is_needed, f"{host} has deleted step {checkpoint.step}")
        self._instances = instances
        for checkpoint, meta in survey.held[COORDINATOR].items():
            self._check_rate(checkpoint, meta, "the copy")

    def _check_stages(self, survey, newest):
        """Checks the disks of the stages that have just saved a checkpoint."""
        if self._settings.num_stages == 1 or self._settings.has_quorum:
            return
        for host, held in survey.held.items():
            if host == COORDINATOR or newest not in held:
                continue
            # A directory that a site has left behind stays as it was.
            folders = map(read_checkpoints, self._world.list_directories(host))
            in_use = [x for folder in folders if newest in folder for x in folder]
            undone = [x.step for x in in_use if self._states.is_undone(x)]
            is_clean = max(undone, default=0) <= self.starts[-1]
            self._require(is_clean, f"{host} keeps the undone steps {undone}")
            has_best = self.find_best() <= held.keys()
            self._require(has_best, f"{host} trains without its part of the best step")

    def _check_copies(self, survey):
        world = self._world
        for copy in filter(self._states.is_undone, survey.find_copied()):
            self._require(False, f"the copy of the undone step {copy.step} is left")
        if world.scheduler.now < world.disturbed_until + CALM_SECONDS:
            return
        if self.step < self.starts[-1] + MAX_COPY_LAG:
            return
        for host, held in survey.held.items():
            steps = [x.step for x, meta in held.items() if not meta.get("archived")]
            # The oldest is deleted only once a new one is complete.
            self._require(len(steps) <= MAX_KEPT + 1, f"{host} keeps the steps {steps}")
        is_copied = self._settings.num_stages > 1 and world.story.copy_every == 0
        if not is_copied or world.has_struck("damage_copy", "damage_transfers"):
            return
        if world.story.latency > world.story.step_seconds:
            # On such a link, a copy rests between its pieces, and may take many steps.
            since = max(
                world.stored_at, world.disturbed_until, self._nothing_to_copy_until
            )
            pause = world.scheduler.now - since
            self._require(pause <= 2 * CALM_SECONDS, "the copies have stopped")
            return
        redundant = survey.find_redundant()
        lag = self.step - max((x.step for x in redundant), default=0)
        self._require(lag <= MAX_COPY_LAG, "the copies have stopped")
        for best in self.find_best():
            # A step from before a change of settings is never copied.
            is_unchanged = self._states.get_rate(best) == self._settings.rate
            if is_unchanged and self.step >= best.step + MAX_COPY_LAG:
                self._require(
                    best in redundant, "one lost disk would cost the best step"
                )

    def check_result(self, result, sites):
        """Checks what a `serve` that has exited with 0 leaves behind."""
        settings = self._settings
        self._require(result["steps"] == settings.num_steps, "the run has ended early")
        step = result["best_step"] or settings.num_steps
        warnings = self._read_warnings()
        if settings.keeps_best and step != self._best_step:
            is_gone = not self.find_best() or self._is_best_revoked(sites)
            self._require(is_gone, f"step {step} is not the best")
            # Under masks, a site that is lost at the end leaves the last step unranked.
            is_told = "best" in warnings or "lost in the last evaluation" in warnings
            self._require(is_told, "the best step was lost in silence")
        self._world.announce(f"has the model of step {step}")
        checkpoint = Checkpoint(step, dict(self._recorded).get(step))
        is_of_one = settings.has_quorum or "could supply the model" in warnings
        done = [site for site in sites if site.is_done]
        replicas = done if settings.num_stages == 1 else []
        for machine in [self._coordinator, *replicas]:
            folder = machine.run_dir / "checkpoints" / format_step_name(step)
            manifest.check_files(manifest.read_manifest(folder), folder)
            model = read_arrays(folder)
            self._states.check_model(model, checkpoint, may_be_of_one=is_of_one)
        served = self._world.records.latest["served"] if settings.num_stages > 1 else ()
        for site in served:
            adapters = self._adapters[sites[site].host]
            self._states.check_model(adapters, checkpoint, may_be_of_one=is_of_one)
        copies = read_checkpoints(self._coordinator.run_dir)
        later = [x for x in copies if x.step > step]
        self._require(not later, f"the copies {later} hide the model")
        self._check_log()

    def _is_best_revoked(self, sites):
        """Returns whether only revoked sites, which are not awaited, have the best."""
        best = self.find_best()
        holders = {host for host, held in self.survey().held.items() if best & {*held}}
        revoked = {
            site.host
            for site in sites
            if not site.is_done
            and any("was revoked" in (x.error or "") for x in site.commands)
        }
        return bool(holders) and holders <= revoked

    def _check_log(self):
        lines = (self._coordinator.run_dir / "metrics.jsonl").read_text().splitlines()
        entries = [json.loads(line) for line in lines]
        trained = [entry["step"] for entry in entries if "loss" in entry]
        self._require(trained == sorted(set(trained)), f"the log has steps {trained}")
        evaluated = sorted(entry["step"] for entry in entries if "evaluation" in entry)
        needs_all = self._settings.num_stages > 1 and self._settings.keeps_best
        due = [
            step
            for step in self._settings.evaluated_steps
            if step in evaluated
            or (
                needs_all
                and step >= self._first_logged_step
                and not self._is_unevaluated(step)
            )
        ]
        self._require(evaluated == due, f"the log has the evaluations {evaluated}")

    def _is_unevaluated(self, step):
        """Returns whether the run has gone on without a step's metrics, and said so."""
        may_go_on = self._settings.num_stages == 1 or self._settings.has_quorum
        warning = f"too few sites have evaluated step {step},"
        return may_go_on and warning in self._read_warnings()

    def _read_warnings(self):
        notes = [note for x in self._coordinator.commands for note in x.notes]
        return " ".join(note for note in notes if note.startswith("warning"))

    def find_best(self):
        """Returns a set with the best checkpoint, if the run has to deliver that."""
        if not self._settings.keeps_best:
            return set()
        step = self._best_step
        best = {x for x in self._completed if x.step == step}
        if self._is_unevaluated(step):
            if not self._settings.is_evaluated_at_start:
                return set()
            # That is no excuse if all of them have restored the step since.
            num_sites = self._settings.num_sites
            return {x for x in best if len(self._states.restored[x]) == num_sites}
        return best

    def note_end(self):
        """Prepares for a second round."""
        self.has_model = False
        self.note_masked_saves(self.survey())

    def excuse_evaluations(self):
        """Lets the log lack the evaluations so far, which count no longer."""
        self._first_logged_step = self.step + 1

    def note_branch(self, step):
        """Expects the new directories of a branch to have only its first step."""
        [start] = {x for x in self._completed if x.step == step}
        self._completed = {start}
        self._archived &= {start}
        self._instances = set()
        self.step = step
        self.excuse_evaluations()
        self.consent.note_branch(start)
        self.promised_step = step

    def list_branch_steps(self):
        """Returns the steps from which a branch could start at every site."""
        survey = self.survey()
        held = [survey.held[host] for host in survey.held if host != COORDINATOR]
        kept = self._completed & survey.find_recorded()
        return sorted(x.step for x in kept if all(x in own for own in held))

    def find_last_step(self):
        """Returns the last step if that has to outlive any one disk, or else 0."""
        step = self._settings.num_steps
        is_saved = any(
            x.step == step and self.consent.was_whole(x) for x in self._completed
        )
        return step if is_saved and not self._settings.is_masked else 0

    def is_lost(self, step):
        """Returns whether a fault has left the disks without a step."""
        return all(x.step != step for x in self._completed)

    def can_lose(self, host):
        """Returns whether the run could go on without a host's disk."""
        survey = self.survey()
        copied = survey.find_copied() if host != COORDINATOR else ()
        usable = {*self._recorded, *copied} & survey.find_surviving(without=host)
        return bool(usable) and not self.has_model

    def accept_damage(self, folder):
        """Like `accept_losses`, for the checkpoint in a folder that is damaged."""
        saved = read_manifest(folder)
        self.consent.note_damage(Checkpoint(saved.step, saved.meta.get("history")))
        self.accept_losses()

    def accept_losses(self):
        """Stops expecting the steps that a fault or a person has just removed."""
        survey = self.survey()
        self.consent.forget_unknown(survey)
        self.promised_step = 0
        self._instances = set()
        known = {*self._recorded, *survey.find_copied()}
        # Once no record has a step, parts of it at different teams look just like a
        # save that was cut short.
        known &= survey.find_mentioned() | survey.find_copied() | survey.find_at_teams()
        self._completed &= survey.find_surviving() & known
        # Only sites keep an archive, whereas a copy gives way to later ones.
        self._archived &= survey.find_at_sites(only_archived=True)
