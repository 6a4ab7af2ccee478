"""Keeps account of which losses people were shown, and which they have accepted.

It reads only what the commands print and what the disks have, and so knows nothing of
the product's own view of consent.

1. A start gives up a saved step only if a command has printed that step, and a person
   has then accepted its loss: by sending that command's invitation, with `--give-up`,
   or with a `--change` that has no other purpose. Whoever revokes a site, changes a
   setting or sends an invitation of `serve` accepts nothing.
2. That does not apply to a step that is rotated out, to one whose last instance is
   damaged, to one that never was whole, and to one of which no disk knows any more.
3. The step that `status`, `invite` or `revoke` calls safe from a lost stage is so on
   the disks. A command that names no risk calls the last step safe.
"""

import json
import re
from collections import defaultdict

from diamond.runtime.base.storage.masks import MASKS_FILE
from tests.simulation.scheduler import COORDINATOR, get_process
from tests.simulation.survey import Checkpoint, list_transcribed

GIVE_UP = re.compile(r"--give-up (\d+)-(\d+)`")
_STEP = re.compile(r"\bsteps? (\d+)(?: to (\d+))?")
_FALLBACK = re.compile(r"(?:back to|back to the copy of|go on from) step (\d+)")
_COPY = re.compile(r"copy is of step (\d+)")


def read_given_up(text):
    """Returns the range of steps in the `--give-up` that a message proposes."""
    first, last = GIVE_UP.search(text).groups()
    return range(int(first), int(last) + 1)


def read_steps_at_risk(text):
    """Returns the range of steps whose loss a warning announces, which may be empty."""
    named = [int(last or first) for first, last in _STEP.findall(text)]
    fallback = _FALLBACK.search(text)
    return range(int(fallback[1]) + 1 if fallback else 1, max(named, default=0) + 1)


class Consent:
    """The saved checkpoints, and what people know of the risks to them."""

    def __init__(self, world, coordinator):
        self._world = world
        self._coordinator = coordinator
        self._saved = set()
        self._writers = defaultdict(set)  # These sites have completed a checkpoint.
        self._damaged = set()
        self._offered = set()  # `serve` has named an option that gives these up.
        self._accepted = set()

    def note_write(self, name, content):
        if (host := get_process().host) == COORDINATOR:
            return
        if self._coordinator.settings.is_masked:
            # A masked save ends with its transcript, without which no start can use it.
            if name == MASKS_FILE:
                for checkpoint in list_transcribed(json.loads(content)):
                    self._writers[checkpoint].add(host)
        elif name == "MANIFEST.json":
            written = json.loads(content)
            checkpoint = Checkpoint(written["step"], written["meta"].get("history"))
            self._writers[checkpoint].add(host)

    def note_recorded(self, kept):
        """Notes a new checkpoint, with which the record keeps only those in `kept`."""
        last = max(kept).step
        self._saved = {x for x in self._saved if x.step > last} | kept

    def note_damage(self, checkpoint):
        self._damaged.add(checkpoint)

    def forget_unknown(self, survey):
        """Stops expecting a question about steps whose every trace has been lost."""
        self._saved &= survey.find_mentioned()

    def note_branch(self, start):
        """Notes that the run in a new directory has only the step of its origin."""
        self._saved = {start}

    def was_whole(self, checkpoint):
        """Returns whether the saving of a recorded checkpoint was not cut short."""
        settings = self._coordinator.settings
        if settings.num_stages > 1:  # A pipeline records only what a whole team has.
            return True
        # Whole replicas record the first report, and that site may fail just then.
        num_needed = settings.num_sites if settings.is_masked else 2
        return len(self._writers[checkpoint]) >= num_needed

    def _select(self, steps):
        """Returns what some steps stand for now, and not after any later start."""
        return {x for x in (*self._saved, *self._writers) if x.step in steps}

    def read_advice(self, text):
        """Notes the steps that an error or a note offers to give up by an option."""
        if GIVE_UP.search(text):
            self._offered |= self._select(read_given_up(text))

    def note_options(self):
        """Notes what the person accepts who is starting `serve`."""
        for steps in self._coordinator.given_up:
            self.accept_offer(steps)

    def accept_offer(self, steps):
        """Accepts the loss of some steps, as far as `serve` has named them."""
        self._accepted |= self._offered & self._select(steps)

    def read_invitation(self, command, survey):
        """Accepts the loss that `invite` has warned of, and checks what it leaves."""
        warnings = " ".join(x for x in command.notes if x.startswith("warning"))
        steps = self._read_risk("invite", warnings, survey)
        if not re.search("accepts no loss|ask first", warnings):
            self._accepted |= self._select(steps)

    def read_revocation(self, command, survey):
        if command.output.startswith("revoked"):
            self._read_risk("revoke", " ".join(command.notes), survey)

    def read_status(self, command, survey):
        if "the steps at risk are unknown" in command.text:
            return
        if match := _COPY.search(command.text):
            self._check_safe("status", int(match[1]), survey)
        elif re.search(r"\bfinished\b", command.output):
            remark = " ".join(re.findall("in another round.*", command.text))
            self._read_risk("status", remark, survey)

    def _read_risk(self, name, warning, survey):
        """Returns the steps that a warning names, and checks that the rest is safe."""
        if steps := read_steps_at_risk(warning):
            self._world.note_recovery(f"`{name}` warns of a loss")
        last = max((x.step for x in survey.find_recorded()), default=0)
        self._check_safe(name, steps.start - 1 if steps else last, survey)
        return steps

    def _check_safe(self, name, step, survey):
        # The coordinator cannot know of other replicas' losses, or of unseen damage.
        if self._coordinator.settings.num_replicas > 1:
            return
        copied = survey.find_copied() | self._damaged
        self._world.require(
            step <= max((x.step for x in copied), default=0),
            f"`{name}` calls step {step} safe, but a lost stage would cost it",
        )

    def check_start(self, step, survey):
        given_up = {x for x in self._saved if x.step > step}
        self._saved -= given_up
        excused = self._damaged - survey.find_surviving()
        for checkpoint in sorted(given_up - excused, reverse=True):
            self._world.require(
                checkpoint in self._accepted or not self.was_whole(checkpoint),
                f"step {checkpoint.step} is given up, and nobody has accepted its loss",
            )
        if given_up & self._accepted:
            self._world.note_recovery("an accepted loss is taken")
