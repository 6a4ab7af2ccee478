"""Opens a site's data for a served scheme, and agrees on statistics with the others.

A spec is a scheme that has been planned for the sites' data. The site first plans a
*preview* of it, as if all sites had its data, so that its user can see what would
leave. After consent, it sends its *scan* (statistics of its columns, or names of its
classes) and its *summary* (counts and shapes of its examples). The coordinator answers
with those of all sites. From these, the site scales its columns as all sites do, and
plans the real spec.
"""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.preflight import preflight
from diamond.runtime.base.console.hazards import HazardLog, refuse_hazards
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import (
    GatherResults,
    LogFn,
    gather_locally,
    no_log,
)
from diamond.runtime.core.data.python.user_datasets import refuse_loader
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.core.data.sites.doubts import refuse_grave_doubts
from diamond.runtime.core.data.sites.encodings import has_scans
from diamond.runtime.extensions.policy.daily_limit import check_run
from diamond.runtime.extensions.policy.enforcement import limit_passes
from diamond.runtime.extensions.statistics.method import refuse_unused_rows
from diamond.runtime.failures import DataError, InvalidSchemeError, wrap_value_errors
from diamond.runtime.federation.disclosure.statement import Preview
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.protocol import refuse, require
from diamond.runtime.federation.network.errors import clean_text
from diamond.runtime.federation.replicas.spec import ReplicaSpec, plan_replicas
from diamond.runtime.federation.site.guard import receive_answer
from diamond.runtime.federation.spec import summaries


@dataclass(frozen=True)
class SiteSetup:
    """Prepares one site's spec.

    Attributes:
        scheme: What the coordinator serves, which `policies` allow.
        site: The site's index.
        root: The directory of the site's data.
        policies: The site's policies. The key of each is the path of its ledger, the
            file that counts the bytes sent under that policy.
        has_own_policy: Whether the site has a policy of its own, beside any in the
            scheme.
        note: Receives messages for the user.
        known_tokenizer: The digest of the coordinator's tokenizer, if it has one.
        descriptions: The site's own file that says how to read its table, if there is
            one.
        rules: How data is read. A run keeps the rules of the release with which it
            began, so that an upgrade does not change its inputs.
        check_base: Raises unless the site has the coordinator's pretrained model.
        is_new: Whether the site has no checkpoint, and so refuses a doubtful table.
        has_run_begun: Whether others have one, so that the scheme's data is fixed.
    """

    scheme: Scheme
    site: int
    root: Path
    policies: Mapping[Path, Policy]
    has_own_policy: bool
    note: LogFn
    known_tokenizer: str | None = None
    descriptions: Descriptions | None = None
    rules: Rules = CURRENT
    check_base: Callable[[], None] = lambda: None
    is_new: bool = False
    has_run_begun: bool = False

    @property
    def _num_sites(self) -> int:
        return self.scheme.mesh[0].size

    def open_spec(
        self,
        link: Link,
        ask_consent: Callable[[Preview[ReplicaSpec] | None, Any], None],
        salt: str,
    ) -> tuple[ReplicaSpec, bool]:
        """Returns the spec, and whether a change of this site's data is on record.

        Nothing is sent before `ask_consent` has returned. It gets the preview, and the
        site's scan if there is one.

        Raises:
            DataError: If the data is unusable, or a policy forbids its use.
            LegalityError: If a duration that was given in epochs violates a policy.
            InvalidSchemeError: If the model does not fit the data, or the run would
                send more than a policy allows.
        """
        scheme = self.scheme
        has_scan = has_scans(scheme)

        def show(preview: Preview[ReplicaSpec] | None, scan: Any = None) -> None:
            if preview is not None:
                self._check(preview.spec)
                if self.is_new:
                    refuse_unused_rows(preview.spec.session)
            ask_consent(preview, scan)

        def gather_scans(scan: Callable[[], Any]) -> list[Any]:
            own = scan()
            show(self._preview(), own[self.site])
            scans = self._gather(link, protocol.Scan(own[self.site])).values
            # All sites must scale their columns alike, so each uses only the scans in
            # the coordinator's answer, and discards its own. The two differ if the site
            # has joined after that answer was settled.
            own[self.site] = None
            return [scans] * self._num_sites

        log = HazardLog(self.note, scheme.train.allow)
        data = self._open_data(gather_scans if has_scan else gather_locally, log)
        # Opening the data has shown that the policies allow reading the model's files.
        self.check_base()
        summary = summaries.summarize(scheme, data, self.site)
        if self.is_new:
            doubts = ((None, kind, name) for kind, name in summary.get("doubts", []))
            refuse_grave_doubts(doubts, scheme.data)
        if self.is_new and not self.has_run_begun:
            refuse_hazards(log.found)
        if not has_scan:
            # An imported model may have classes that this site lacks, so planning on
            # this site's data alone may fail. `_preview` tolerates that failure.
            may_not_fit = get_folder(scheme.model)
            show(
                self._preview()
                if may_not_fit
                else Preview(data, self._plan_alone(data))
            )
        mark = summaries.mark_data(data, salt) if has_private_files(scheme) else ""
        answer = self._gather(link, protocol.Summary(summary, mark))
        gathered = answer.values
        for warning in answer.warnings:
            self.note(as_warning(clean_text(warning)))
        for value in gathered:
            try:
                summaries.check_summary(value, scheme)
            except ValueError:
                refuse("the use of malformed counts")
        # All sites must plan with the same counts of training rows, so they use those
        # from the start of the run. The count of held-out rows concerns this site
        # alone, so it is replaced by the current count.
        gathered[self.site]["counts"][0][1] = summary["counts"][0][1]
        spec = self._plan(summaries.complete(scheme, data, gathered), self.note)
        # For a model that learns by sums, the policy forbids sending a sum to which
        # only a few rows contribute. Which rows contribute depends on how the columns
        # are centred and encoded. That now follows the means and categories of all
        # sites, and not the preview's, so the policy is checked again.
        self._check(spec)
        preflight(spec.session, self.note, self._num_sites)
        return spec, answer.has_changed

    def open_alone(self, gather: GatherResults) -> tuple[Dataset, ReplicaSpec]:
        """Opens the data and plans as if all sites had such data, and sends nothing."""
        data = self._open_data(gather, self.note)
        self._check(spec := self._plan_alone(data))
        return data, spec

    def open_own_data(self) -> Dataset:
        """Opens the data without the other sites' scans, and sends and logs nothing."""
        return self._open_data(gather_locally, no_log)

    def _check(self, spec: ReplicaSpec) -> None:
        """Raises unless the policies allow the spec and the bytes that it sends.

        For a model that learns by sums, this also checks that no sum singles out a few
        rows.
        """
        limit_passes(spec.session, self.root, self._list_policies(), self.note)
        total = spec.estimate_sent_bytes()
        check_run(spec.session.scheme, self.policies.values(), total)

    def _list_policies(self) -> list[Policy]:
        # A policy's setting `rows` is the fewest rows from which a value that leaves
        # the site may be computed. A site without a policy of its own is given the
        # default policy. Otherwise a policy in the coordinator's scheme would be the
        # only one, and could set `rows` below the default.
        return [*self.policies.values(), *([] if self.has_own_policy else [Policy()])]

    def _open_data(self, gather: GatherResults, note: LogFn) -> Dataset:
        with wrap_value_errors():
            data = open_scheme_data(
                scheme=self.scheme,
                root=self.root,
                rank=self.site,
                num_processes=self._num_sites,
                log=note,
                gather_results=gather,
                policies=self._list_policies(),
                rules=self.rules,
                descriptions=self.descriptions,
            )
        refuse_loader(data, "a served run")
        return data

    def _preview(self) -> Preview[ReplicaSpec] | None:
        """Returns the site's data and a spec planned on it alone, if possible."""
        # Planning alone can fail, for example if this site has only one class. There is
        # then no preview.
        with contextlib.suppress(DataError):
            data = self.open_own_data()
            with contextlib.suppress(InvalidSchemeError):
                return Preview(data, self._plan_alone(data))
        return None

    def _plan_alone(self, data: Dataset) -> ReplicaSpec:
        own = summaries.summarize(self.scheme, data, self.site)
        data = summaries.complete(self.scheme, data, [own] * self._num_sites)
        return self._plan(data, no_log)

    def _plan(self, data: Dataset, note: LogFn) -> ReplicaSpec:
        spec = plan_replicas(
            self.scheme, self.root, data, note, is_traced=False, rules=self.rules
        )
        spec.known_tokenizer = self.known_tokenizer
        return spec

    def _gather(self, link: Link, question: protocol.Question) -> protocol.Gathered:
        """Sends this site's value, and waits for the values of all sites."""
        link.send(question)
        answer = receive_answer(link)
        require(len(answer.values) == self._num_sites, "an early start")
        return answer
