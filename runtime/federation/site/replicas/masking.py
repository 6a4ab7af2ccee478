"""Masks what a site sends, while it describes its data and while it trains.

The masks of a message depend on all that the coordinator has told the site: the scheme,
the other sites' columns and counts of examples, the indices of the batches to train on,
and the totals of all earlier sums. A running digest of the batches and totals is called
the *transcript*. A coordinator that treats one site differently, to isolate its values,
gets only noise, because that site's masks no longer cancel.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary import AllReduce, Policy, Scheme, Table
from diamond.dsl.vocabulary.phases import list_phases
from diamond.dsl.vocabulary.queries.members import find_outer_replicas
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import End, NonFinite, Saved
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.storage.masks import read_masks
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.data.sites.doubts import DOUBTS, MAX_DOUBTS
from diamond.runtime.core.data.sites.flow import FLOW
from diamond.runtime.extensions.privacy.promise import withholds_metrics
from diamond.runtime.extensions.tables.scans import check_scan, compare_layouts, to_scan
from diamond.runtime.extensions.tables.sites import moments
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.protocol import PolicyError, refuse, require
from diamond.runtime.federation.network.errors import clean_text
from diamond.runtime.federation.network.site import Identity
from diamond.runtime.federation.replicas.masks.keys import SEAL_WORDS, Masker, digest
from diamond.runtime.federation.replicas.masks.numbers import (
    NUM_LIMBS,
    decode_numbers,
    encode_numbers,
)
from diamond.runtime.federation.replicas.masks.tags import TAG_LIMBS
from diamond.runtime.federation.replicas.masks.totals import parse_words
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.site.guard import receive_answer

# This is how a Contribute message describes an all-reduce that sums, the only
# collective in which masks cancel.
_SUM = ("all-reduce", False, ())
_INTEGERS = ("int32", "uint8", "uint16", "uint32")
# These flags of an instruction are refused. Each would reveal one site's unmasked
# state, or let a site go on from a different state than the other sites.
_REFUSED_DUTIES = ("sends_replica", "sends_state", "receives_state", "catches_up")
_TOO_FEW = "these metrics stay here: fewer sites give theirs than the policy's `sites`"


@dataclass
class SiteMasks:
    """What a site's masks keep from one connection to the next.

    Attributes:
        identity: The site's index and its lasting key.
        scheme: The scheme that the site has agreed to.
        run: The coordinator's name for the run.
        run_dir: The site's run directory. A file in it, loaded as the attribute `file`,
            has the transcript of each checkpoint and the agreed *code*. That code is a
            short digest of all sites' public keys, which their users compare to rule
            out a forged key.
        policies: The site's own policies. A policy's setting `roster` may state the
            code of the sites' keys, and the user is then not asked to confirm that
            code.
        agree: Shows a text, and returns once the site has agreed to it.
        note: Receives messages for the user.
        told: A digest of all that the coordinator has answered about the sites' data.
            The masks depend on it, and cancel only if all sites were told the same.
        seals: The key with which all sites verify totals, encrypted for each site. It
            is set once the sites have described their data.
    """

    identity: Identity
    scheme: Scheme
    run: str
    run_dir: Path
    policies: Iterable[Policy]
    agree: Callable[[str], None]
    note: Callable[[str], None]
    told: str = ""
    seals: Array = field(init=False)

    def __post_init__(self) -> None:
        self.file = read_masks(self.run_dir)

    def make_masker(self, holds_out: bool = False) -> Masker:
        """Returns a masker with a new key.

        `holds_out` says whether the site has held-out rows. If so, and if its policies
        let metrics leave, it offers them for sums over at least as many sites as the
        policies' setting `sites` demands.
        """
        policies = list(filter(None, (*self.policies, self.scheme.policy)))
        least = max((policy.sites or 1 for policy in policies), default=1)
        if not holds_out or withholds_metrics(self.scheme, policies):
            least = 0
        return Masker(self.identity.key, self.identity.site, self.run, least)

    def accept(self, masker: Masker, offers: Any) -> None:
        """Gives a masker the sites' offers, and checks the keys against those agreed.

        The first time, the user is asked to confirm the keys' code, unless a policy
        states it. Later, any other code raises `PolicyError`.
        """
        num_sites = self.scheme.mesh[0].size
        code = masker.accept(offers, num_sites)
        stated = self.scheme.policy and self.scheme.policy.roster
        pinned = [policy.roster for policy in self.policies if policy.roster]
        for expected in filter(None, (*(pinned or [self.file.roster]), stated)):
            if code != expected:
                raise PolicyError(
                    f"the sites' keys have the code {code}, but this site has agreed "
                    f"to {expected}, and has sent no sum: if every site confirms the "
                    "new code, put it in `roster` of this site's policy"
                )
        if code != self.file.roster:
            if not pinned:
                self.agree(
                    f"the keys of the {num_sites} sites have the code {code}\n"
                    "  compare it with every other site, and not through the "
                    "coordinator, which could invent sites\n"
                    "  this run will accept no other; `roster` in a policy pins it"
                )
            self.file.roster = code
            self.file.write(self.run_dir)


class DescribingLink:
    """A `Link` through which a site describes its data under masks.

    A site describes its data in a scan of its columns, and then in a summary of its
    counts and shapes. This link removes the columns' moments (count, mean and variance)
    from the scan, and any counts of events, such as deaths in a survival model, from
    the summary. Between the two messages, it adds up the moments of all sites under
    masks, so that everybody learns only their totals.
    """

    def __init__(self, link: Link, masks: SiteMasks) -> None:
        self._link = link
        self._masks = masks
        self._site = masks.identity.site
        self._asked: protocol.Question = protocol.Scan(None)
        self._has_roster = False
        self._doubts: list[list[str]] = []

    def send(self, message: Message) -> None:
        """Forwards a description without its statistics."""
        assert isinstance(message, protocol.Question)
        self._asked = message
        value = message.value
        if self._is_table_scan():
            value = moments.blank_scan(value)
        elif isinstance(message, protocol.Summary):
            if not self._has_roster:
                self._add_up([])
            if FLOW in value:
                value = value | {FLOW: [x | {"events": None} for x in value[FLOW]]}
            if doubts := self._doubts[:MAX_DOUBTS]:
                value = value | {DOUBTS: [*value.get(DOUBTS, []), *doubts]}
        self._link.send(replace(message, value=value))

    def receive(self) -> Message:
        """Returns the coordinator's answer.

        In an answer with the scans of tables, the first scan is given the total moments
        of all sites, and the others none. Merging the scans then yields the totals.
        """
        answer = self._record(receive_answer(self._link))
        try:
            if self._is_table_scan():
                return replace(answer, values=self._pool(answer.values))
            if isinstance(self._asked, protocol.Summary):
                self._check_count(answer.values[self._site]["counts"])
        except ValueError, TypeError, LookupError:
            refuse("the use of malformed statistics")
        return answer

    def _is_table_scan(self) -> bool:
        is_table = isinstance(self._masks.scheme.data, Table)
        return is_table and isinstance(self._asked, protocol.Scan)

    def _record(self, answer: protocol.Gathered) -> protocol.Gathered:
        """Makes all later masks depend on an answer, and returns it."""
        self._masks.told = digest(self._masks.told, answer.values)
        return answer

    def _check_count(self, counts: Any) -> None:
        """Raises `PolicyError` if the weighted mean would use a false count of rows.

        A coordinator that made up the counts could give one site all the weight, and
        then read that site's update from the mean.
        """
        phases = list_phases(find_outer_replicas(self._masks.scheme).centralization)
        is_weighted = any(
            isinstance(x.value, AllReduce) and x.value.weights == "examples"
            for x in phases
        )
        own = self._asked.value["counts"]
        if is_weighted and [x[0] for x in counts] != [x[0] for x in own]:
            raise PolicyError(
                "the mean is weighted by another number of examples than this site "
                "has: restore its data, or start a new study"
            )

    def _pool(self, scans: Sequence[Any]) -> list[Any]:
        """Adds up the moments of all sites' tables, and puts them into the scans."""
        for scan in scans:
            check_scan(scan)
        own = self._asked.value
        layout = to_scan(scans[0]).layout
        if difference := compare_layouts(own, scans[0], 0):
            raise PolicyError(f"this site {difference}")
        sums = moments.list_sums(own, layout)
        num_exact = len(sums)
        rough = moments.list_rough(scans)
        sums += moments.list_rough_sums(own, rough)
        totals = self._add_up(sums)
        # The coordinator sees no site's moments, and so cannot notice a column in
        # another unit, or with swapped codes. Each site therefore compares its own
        # columns with the totals.
        unlike = dict(moments.find_unlike_columns(layout, sums, totals, rough))
        accepted = select_columns(
            getattr(self._masks.scheme.data, "may_differ", ()), unlike
        )
        for name in (name for name in unlike if name not in accepted):
            self._doubts.append(["unit", name])
            self._masks.note(as_warning(clean_text(f"this site has {unlike[name]}")))
        return moments.put_totals(scans, totals[:num_exact])

    def _add_up(self, sums: Sequence[Fraction]) -> list[Fraction]:
        """Agrees on the sites' keys, and returns the sites' totals of `sums`."""
        masks = self._masks
        masker = self._masks.make_masker()
        offers = self._ask(protocol.RosterKeys(masker.offer)).values
        masks.accept(masker, offers)
        self._has_roster = True
        masks.note(f"sums are masked among the sites with the code {masks.file.roster}")
        seals = self._ask_total(protocol.Seals, [masker.seal()])
        masks.seals = seals.reshape(-1, SEAL_WORDS)
        masker.unseal(masks.seals)
        arrays = masker.mask([encode_numbers(sums, "a moment")], masks.told)
        # The coordinator normally returns the keys that this site has just offered. If
        # it returns older ones, the site has restarted since the totals were computed.
        # The coordinator then repeats the stored totals and ignores the site's values,
        # so the site sends zeros.
        if offers[self._site] != masker.offer:
            arrays = [np.zeros_like(x) for x in arrays]
        total = self._ask_total(protocol.Moments, arrays).astype(np.int32)
        limbs = total[:-TAG_LIMBS].reshape(-1, NUM_LIMBS)
        tag = total[None, -TAG_LIMBS:]
        return decode_numbers(masker.verify([limbs, tag])[0])

    def _ask_total(
        self, cls: type[protocol.Question], arrays: Sequence[Array]
    ) -> Array:
        """Sends arrays as a question of the class `cls`, and returns their total."""
        words = np.concatenate(arrays, axis=None).astype("<u4")
        values = self._record(self._ask(cls(words.tobytes().hex()))).values
        try:
            return parse_words(values[0], len(words))
        except ValueError, TypeError, LookupError:
            raise PolicyError("the coordinator has sent a malformed total") from None

    def _ask(self, question: protocol.Question) -> protocol.Gathered:
        self._link.send(question)
        return receive_answer(self._link)


class MaskedLink:
    """A `Link` for the rounds, through which no value of a site passes unmasked.

    An instruction from the coordinator passes through this link before it reaches the
    `GuardedLink`, which checks it against the scheme. This link therefore sees
    unchecked instructions, and must not trust them.
    """

    def __init__(
        self, link: Link, masks: SiteMasks, spec: ReplicaSpec, models: ModelStore
    ) -> None:
        self._link = link
        self._masks = masks
        self._spec = spec
        self._models = models
        data = spec.session.data
        site = masks.identity.site
        self._holds_out = count_held_out(data) > 0
        if isinstance(data, SiteDataset):
            self._holds_out = data.counts[site].num_held_out > 0
        self._masker = masks.make_masker()
        # The transcript is None from SiteReady until the first instruction.
        self._transcript: str | None = None
        # This is the transcript of the state with which the round began.
        self._saved_transcript = ""
        self._awaits_results = False

    def send(self, message: Message) -> None:
        """Masks a message, or raises `PolicyError` for one that cannot be masked."""
        match message:
            case protocol.SiteReady(saved):
                self._masker = self._masks.make_masker(self._holds_out)
                self._transcript = None
                self._awaits_results = False
                self._link.send(protocol.Keys(self._masker.offer))
                known = self._masks.file.transcripts
                saved = [
                    x
                    for x in saved
                    if "{} {}".format(*x) in known or protocol.DAMAGED in x
                ]
                message = replace(message, saved=saved)
            case Saved(step):
                self._keep_transcript(step)
            case rounds.Contribute(attempt, last, ops, arrays):
                are_sums = all(tuple(op) == _SUM for op in ops)
                are_integers = all(x.dtype.name in _INTEGERS for x in arrays)
                require(are_sums and are_integers, "an exchange without masks")
                self._awaits_results = True
                # The tag, by which the site will verify the totals, is one more sum.
                masked = self._mask(message.kind, arrays)
                message = rounds.Contribute(attempt, last, (*ops, _SUM), masked)
            case protocol.SiteDone(converged, replica, loss=float(loss)):
                require(not replica, "this site's own parameters")
                # Only the coordinator uses the totals of losses and metrics. No site
                # has to verify them, so the tag, the last array, is not sent.
                masked = self._mask(message.kind, [encode_numbers([loss], "the loss")])
                message = protocol.MaskedDone(converged, masked[:-1])
            case protocol.MetricSums(step, count, sums, bins):
                if sums and not self._masker.gives_metrics:
                    self._masks.note(_TOO_FEW)
                    sums = {}
                    bins = [np.zeros_like(x) for x in bins]
                values = [sums.get(name, 0.0) for name in self._spec.sum_names]
                numbers = encode_numbers(values, "a held-out metric")
                masked = self._mask(message.kind, [numbers, *bins])
                message = protocol.MaskedSums(step, count if sums else 0, masked[:-1])
            case _:
                is_bare = isinstance(message, End | NonFinite)
                require(is_bare, f"`{message.kind}` without masks")
        self._link.send(message)

    def _mask(self, kind: str, arrays: Sequence[Array]) -> list[Array]:
        return self._masker.mask(
            arrays, digest(kind, self._spec.digest, self._masks.told, self._transcript)
        )

    def receive(self) -> Message:
        """Returns the next message, or raises `PolicyError`."""
        message = self._link.receive()
        if isinstance(message, rounds.Results) and self._awaits_results:
            results = self._masker.verify(message.arrays)
            self._awaits_results = False
            # The transcript must be equal at all sites. It is therefore extended by the
            # integer totals, and not by floats derived from them, which the sites'
            # devices may round differently.
            hashed = [hashlib.sha256(x.tobytes()).hexdigest() for x in results]
            self._transcript = digest(self._transcript, hashed)
            return rounds.Results(results)
        if isinstance(message, rounds.Train):
            self._begin_round(message.instruction, message.keys)
        elif not isinstance(message, rounds.Rollback | protocol.Finish):
            refuse(f"{shorten(ascii(message.kind))} under masks")
        return message

    def _begin_round(self, given: Instruction, keys: Any) -> None:
        """Refuses a round that would void the masks, or adds it to the transcript."""
        num_sites = self._spec.num_sites
        step = given.step
        ids = given.shard_ids
        for duty in _REFUSED_DUTIES:
            require(not getattr(given, duty), f"`{duty}` under masks")
        is_whole = given.group == tuple(range(num_sites))
        require(is_whole or given.ends_run, "a sum over only some of the sites")
        if self._transcript is None:
            self._masks.accept(self._masker, keys)
            self._masker.unseal(self._masks.seals)
            self._transcript = self._find_transcript(step)
        self._saved_transcript = self._transcript
        # The batches enter the transcript too. Otherwise the coordinator could repeat a
        # round with another batch at one site, and learn of that site from the
        # difference.
        self._transcript = digest(self._transcript, step, [x // num_sites for x in ids])

    def _name_checkpoints(self) -> dict[int, str]:
        return {step: f"{step} {x}" for step, x in self._models.list_histories()}

    def _find_transcript(self, step: int) -> str:
        """Returns the transcript with which the checkpoint of `step` was saved.

        The coordinator chooses the names of checkpoints, so equal names do not prove
        that the sites resume from equal states. Equal transcripts do.
        """
        name = self._name_checkpoints().get(step)
        transcripts = self._masks.file.transcripts
        require(name in transcripts or not step, f"the state of step {step:,}")
        return transcripts[name] if name and step else ""

    def _keep_transcript(self, step: int) -> None:
        """Stores a new checkpoint's transcript, and drops those of deleted ones."""
        file = self._masks.file
        names = self._name_checkpoints()
        known = file.transcripts | {names[step]: self._saved_transcript}
        file.transcripts = {
            name: known[name] for name in names.values() if name in known
        }
        file.write(self._masks.run_dir)
