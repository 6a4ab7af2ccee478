"""Asks a site's user to consent to what a run will send, and logs each consent.

The user is asked before an imported model is fetched, before the site describes its
data, and whenever masked sums need a further confirmation. `disclosure/statement.py`
writes the texts, and `consent.py` finds what an earlier consent does not cover.
"""

import hashlib
import re
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from diamond.compiler.step.task import SQUARED_NORM
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.runtime.extensions.external_models.imported.folder import Listing
from diamond.runtime.federation.base_model import model_transfer
from diamond.runtime.federation.disclosure import statement
from diamond.runtime.federation.disclosure.stages import (
    ANSWERS,
    COPIES,
    DIRECT,
    OPTIONAL,
)
from diamond.runtime.federation.disclosure.statement import describe_model, describe_run
from diamond.runtime.federation.disclosure.summary import summarize_stage
from diamond.runtime.federation.messages.protocol import Offer
from diamond.runtime.federation.network.peers import Port
from diamond.runtime.federation.network.site import Identity
from diamond.runtime.federation.site import consent
from diamond.runtime.federation.site.audit import AuditLog
from diamond.runtime.federation.site.consent import AskConsent, Earlier
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.upgrade.former_defaults import spell_as_begun


class ConsentDialog:
    """Holds what the coordinator offers, and obtains the user's consent to it.

    Args:
        identity: The site's number and the coordinator's address.
        audit: The log that has the earlier consents, and receives the new ones.
        ask: As `JoinOptions.ask_consent`.
        who: The person or account that agrees, for the log.
        port: The port that the user wants to open to the site's neighbors, if any.
        is_relayed: Whether the user declines all direct routes.
        answers: Whether the user has asked for answering prompts, or has declined it.

    Attributes:
        text: The text of the offered scheme.
        listing: The files of the offered model, if the scheme imports one.
        hosts: The offer's number of sites, if they are the stages of replicas.
        norms: Those of `list_sent_norms` that the user has agreed to.
        optional: Those of a stage's `OPTIONAL` lines that the user has agreed to.
    """

    def __init__(
        self,
        identity: Identity,
        audit: AuditLog,
        ask: AskConsent,
        who: str,
        port: Port | None = None,
        is_relayed: bool = False,
        answers: bool | None = None,
    ) -> None:
        self._answers = answers
        self._port = port
        self._is_relayed = is_relayed
        self._site = identity.site
        self._address = identity.address
        self._audit = audit
        self._ask = ask
        self._who = who
        self.text = ""
        self._run = ""
        self._format: int | None = None
        self.listing: Listing = {}
        self.hosts: int | None = None
        self.norms: dict[str, str] = {}
        self.optional: list[str] = []
        self._fetch_paths: set[Path] = set()

    @property
    def digest(self) -> str:
        """The digest by which the site's files name the offered scheme."""
        return hashlib.sha256(self.text.encode(errors="replace")).hexdigest()

    def read_offer(self, offer: Offer) -> None:
        """Takes in an offer."""
        self.listing = model_transfer.parse_listing(offer.model)
        # The site itself appends the digest of an imported model's files to the
        # scheme's text. Consent to the text then covers the files, even if the
        # coordinator has left the digest out.
        self.text = model_transfer.mark_scheme(offer.text, self.listing)
        self.hosts = offer.hosts
        self._run = offer.run
        self._format = offer.format

    def agree_to_fetch(
        self, scheme: Scheme, path: Path, policies: Collection[Policy]
    ) -> None:
        """Returns once the log has the consent to fetch the model into `path`.

        The run cannot be planned without the model, so this first text for the user
        cannot say how many bytes will leave the site. The user is asked again once the
        model is there, before anything about the data is sent.
        """
        text = describe_run(
            scheme=spell_as_begun(scheme, self._format),
            site=self._site,
            address=self._address,
            preview=None,
            policies=policies,
            num_hosts=self.hosts,
        )
        model = describe_model(self.listing, f"to be fetched into {str(path)!r}")
        model += (
            "\n  exact figures follow, and nothing about the data leaves until then"
        )
        heading = text.partition("\n")[0]
        self._ask_to_fetch({path}, text + model, summary=heading + model)

    def confirm_fetch(self, paths: set[Path], text: str) -> None:
        """Obtains the consent to fetch files or folders, and to nothing else."""
        self._ask_to_fetch(paths, f"{text}\n  {consent.ONLY_DOWNLOAD}", summary="")

    def _ask_to_fetch(self, paths: set[Path], text: str, summary: str) -> None:
        """Asks only once for all connections."""
        how = self._ask(text, Earlier(paths <= self._fetch_paths), summary)
        if paths - self._fetch_paths:
            self._audit.add_consent(who=self._who, how=how, text=text)
        self._fetch_paths |= paths

    def agree_to_run(
        self,
        scheme: Scheme,
        preview: statement.AnyPreview,
        scan: Any,
        policies: Collection[Policy],
        show_activity: Callable[[str], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Returns once the log has the site's consent to all that will leave."""
        text = describe_run(
            scheme=spell_as_begun(scheme, self._format),
            site=self._site,
            address=self._address,
            preview=preview,
            policies=policies,
        )
        text += describe_model(self.listing, "which this site has")
        if self._is_relayed:
            text = text.replace(f"\n  {DIRECT}", "")
        if self._answers is False:
            text = text.replace(f"\n  {ANSWERS}", "")
        if port := self._port:
            text += f"\n\nthis site listens on {port.listen}, and the coordinator "
            text += f"tells its neighbors to dial {port.address}"
        preprocessing = preview.data.fingerprint.preprocessing if preview else {}
        names = consent.list_names(scan, preprocessing)
        run = self._run
        digest = self.digest
        earlier = self._audit.find_consent(run)
        norms = statement.list_sent_norms(scheme, policies)
        # A site that has joined this run without one of these lines goes on without it,
        # since the run should not stop and ask for what training does not need.
        full_text = text
        for line in filter(None, (*OPTIONAL, norms.get(SQUARED_NORM))):
            is_wanted = (port and line == DIRECT) or (self._answers and line == ANSWERS)
            if (
                earlier
                and not is_wanted
                and f"\n  {line}" not in earlier.get("text", "")
            ):
                text = re.sub(f"\n  {re.escape(line)}.*", "", text)
        is_lower = consent.covers_lower_rate(text, names, earlier)
        # A stage whose user has to agree to another scheme anyway is offered all lines.
        if COPIES in full_text and earlier.get("scheme") != digest and not is_lower:
            text = full_text
        self.norms = {key: x for key, x in norms.items() if f"\n  {x}" in text}
        self.optional = [x for x in OPTIONAL if f"\n  {x}" in text]
        news = consent.describe_news(text, names, earlier) if earlier else ""
        covers = earlier.get("scheme") == digest and not news
        if is_lower:
            covers = True
            # This line names no run, so later offers are still compared with what the
            # user has agreed to.
            self._audit.add_consent(who=self._who, how=consent.LOWER_RATE, text=text)
        text += consent.describe_names(text, names) + news
        summary = ""
        # What leaves a replica is about its own data, so its user reads all of that.
        if preview and isinstance(spec := preview.spec, PipelineSpec) and not covers:
            with show_activity("estimating the run's time"):
                summary = summarize_stage(
                    spec, self._site, self._address, self.optional
                )
            summary += news
        how = self._ask(text, Earlier(covers, earlier.get("how")), summary)
        if not covers:
            self._audit.add_consent(
                who=self._who,
                how=how,
                run=run,
                scheme=digest,
                text=text,
                names=names,
                summary=summary,
            )

    def confirm(self, text: str) -> None:
        """Asks the user to agree to a further text, and logs the consent."""
        how = self._audit.find_consent(self._run).get("how")
        how = self._ask(text, Earlier(False, how), "")
        self._audit.add_consent(who=self._who, how=how, text=text)
