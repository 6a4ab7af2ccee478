"""The messages between a site and its coordinator, before, in and after the rounds.

    site sends      coordinator replies
    Hello           Offer, with the scheme and the digests of the files that it needs
    Inventory       Offer again, unless the site is rightly ahead
    Fetch           FilePart, with a part of a model's file that the site lacks
    Scan            Gathered, with every site's statistics or classes
    RosterKeys      Gathered, with every site's keys (only under masks)
    Seals           Gathered, with the sites' common key, encrypted (only under masks)
    Moments         Gathered, with the totals that scale the columns (only under masks)
    Summary         Gathered, with every site's counts and shapes
    Keys            nothing; under masks, it precedes each SiteReady
    SiteReady       Train, or first a CatchUp with the Means that it missed
    Piece           Piece, and for the last piece Results (see `replicas/relay.py`)
    SiteDone        Train for the next round
    End             Finish, with the result
    SendModel       Model or Decline, to a site that lacks the result's checkpoint
    HasModel        Bye, or SendModel if the coordinator lacks the model
    Model, Decline  Bye

"Under masks" means in a run with masked sums. A *history* is a random name that is
drawn whenever training starts or resumes, and tells apart two states of the same step.
The *means* are the results of an exchange that all sites get alike.

The rounds follow `actors/rounds/protocol.py`, which declares their other messages. A
site that connects again goes straight from Hello to SiteReady. Finish may come at any
time after SiteReady, and a site may end with Fail at any time.

If the sites are the stages of a pipeline, the steps follow
`actors/rounds/step_scheduler.py`. Their checkpoints travel as `copies/protocol.py`
describes. So does each stage of the final model, and the reply to HasModel or
SendModel comes once the whole model is saved. A stage sends SendModel for the adapters
(`copies/adapters.py`). A stage that takes direct routes sends OfferAddress before
SiteReady, and Routes at any time after it. Once any site listens, it gets Neighbors,
and each Train as an InstructionDelta.

Each end decodes what arrives in one place: a site in `site/meter.py`, and the
coordinator in `coordinator/gateway.py`. That ensures the declared types. Whether the
values are allowed is for `site/guard.py` and `expectations.py` to decide.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.legality.finding import LegalityError
from diamond.runtime.actors.job import DivergedError
from diamond.runtime.actors.messages import Array, Message, index_kinds
from diamond.runtime.actors.protocol import (
    End,
    Measured,
    NonFinite,
    Ready,
    Repeat,
    Saved,
)
from diamond.runtime.actors.rounds.protocol import (
    TO_MEMBER,
    Contribute,
    Passed,
    ShareState,
    StageMessage,
)
from diamond.runtime.base.storage.untrusted_json import Count
from diamond.runtime.base.system.plugin_errors import is_module_name, list_package_files
from diamond.runtime.extensions.external_models.pretrained.digests import (
    UnequalBaseError,
)
from diamond.runtime.failures import (
    DataError,
    DeviceError,
    InvalidSchemeError,
    RunError,
    RunInterruptedError,
    SetupError,
    as_device_failure,
)
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.network.errors import clean_text
from diamond.runtime.federation.network.peer_info import PeerInfo
from diamond.runtime.federation.network.release import RELEASE

# The kinds of `Question`. They are also the keys under which answers are stored.
SCAN = "scan"
SUMMARY = "summary"
ROSTER = "roster"
SEALS = "seals"
MOMENTS = "moments"
# Among a site's checkpoints, this stands for the history of one that it has set aside.
DAMAGED = "damaged"


class TrainingStart(NamedTuple):
    """A start of training, and the revision of the record that it has made."""

    revision: Count
    history: str


class Evaluation(NamedTuple):
    """The held-out metrics of a step, with None for any that is not finite."""

    step: Count
    metrics: dict[str, float | None]


class Hello(Message, kind="hello"):
    """A site opens a connection, and names its version of Diamond."""

    version: Any


class Offer(Message, kind="scheme"):
    """The coordinator offers a scheme, which the site may agree to train.

    Attributes:
        text: The scheme's source.
        run: The coordinator's random name for this run.
        format: The version of the run directory's format with which the run began. The
            sites read their data by that version's rules, so that an upgrade changes no
            run.
        restarts: How often the run has started anew from step 0, with new descriptions
            of the sites' data. When this changes, a site discards its checkpoints.
        tokenizer: The digest of the coordinator's tokenizer, if it has one.
        model: The size and digest of each file of an imported model, if there is one.
        hosts: The number of sites, if each is one stage of a replica of a pipeline.
        origin: The checkpoint that the run branches from, if any.
        base: The digests of a pretrained model, if any; see `base_model/digests.py`.
        small_files: The size and digest of its configs and tokenizer, if it has any.
        description: What the stages of a pipeline know of its data, once it is settled.
        cut: The blocks of each stage of a pipeline, once its training has begun.
        sizes: The sizes that the run's batches have had, if there were several.
        revision: The revision of the coordinator's record; see `state/timeline.py`.
        starts: The starts that the record lists, if any.
        saved_step: The step of the latest checkpoint in the record, or 0.
        asks_for_data: Whether the stages' data may change, and must be described again.
        adapters: The size and digest of each file in the `start` of `lora`, if any.
        plugins: The digest of each plugin by its name. No code is ever sent.
    """

    text: str
    run: str
    format: Count = 2
    restarts: Count = 0
    tokenizer: str | None = None
    model: Any = None
    hosts: Count | None = None
    origin: CheckpointId | None = None
    base: dict[str, dict[str, str]] | None = None
    small_files: Any = field(default=None, kw_only=True)
    description: Any = field(default=None, kw_only=True)
    cut: str | None = field(default=None, kw_only=True)
    sizes: Any = field(default=None, kw_only=True)
    revision: Count | None = field(default=None, kw_only=True)
    starts: list[TrainingStart] | None = field(default=None, kw_only=True)
    saved_step: Count | None = field(default=None, kw_only=True)
    asks_for_data: bool | None = field(default=None, kw_only=True)
    adapters: Any = field(default=None, kw_only=True)
    plugins: dict[str, Any] = field(kw_only=True)


class RequestInventory(Message, kind="recall"):
    """A coordinator that is being rebuilt answers Hello with this, and not an Offer."""


class Inventory(Message, kind="remains"):
    """A site tells what it has of a run. All fields may be empty.

    `run` and `restarts` are as in `Offer`, and `saved` is as in `SiteReady`. `memo` is
    the site's copy of the record; see `state/record_backup.py`. A site also answers an
    Offer with this, if it knows more of the run than the coordinator.
    """

    run: str
    restarts: Count
    saved: list[CheckpointId]
    memo: dict[str, Any]


class Fetch(Message, kind="fetch"):
    """A site asks for a part of a model's file, from byte `start` on.

    `token` repeats that of the previous FilePart, which proves that the site has read
    it.
    """

    name: str
    start: Count
    token: str


class FilePart(Message, kind="file"):
    """The coordinator sends some bytes of a file, and a token for the next request."""

    token: str
    arrays: Sequence[Array] = ()


class Question(Message):
    """The base of the messages that send a site's value and ask for all sites' values.

    Attributes:
        value: The site's own value. Its form depends on the subclass, and the
            coordinator checks it after decoding.
        mark: In a summary, a text that changes whenever the site's files do.
    """

    value: Any
    mark: str = ""


class Scan(Question, kind=SCAN):
    """A site gives the statistics or the classes that it has found in its files."""


class Summary(Question, kind=SUMMARY):
    """A site gives the counts and the shapes of its examples."""


class RosterKeys(Question, kind=ROSTER):
    """A site gives the public keys from which the masks of `Moments` are derived."""


class Seals(Question, kind=SEALS):
    """Site 0 gives the common key, encrypted for each site. The others give zeros.

    All sites use that key to verify that the coordinator has not changed a total.
    """


class Moments(Question, kind=MOMENTS):
    """A site gives its columns' counts, sums and sums of squares, under masks.

    Their totals yield the means and deviations by which all sites scale the columns.
    """


class Gathered(Message, kind="gathered"):
    """The coordinator answers a question.

    Attributes:
        values: The value of every site or, for masked values, only their total.
        has_changed: Whether the coordinator has recorded a change of this site's data.
        warnings: What the site's user should know about its data.
    """

    values: list[Any]
    has_changed: bool = False
    warnings: tuple[str, ...] = ()


class Keys(Message, kind="keys"):
    """A site gives fresh public keys for the masks of the coming rounds."""

    offer: list[str]


class SiteReady(Ready):
    """A site asks for work, and says from which states it could go on.

    Attributes:
        saved: Its checkpoints.
        digest: A digest of the run as the site has planned it, which has to equal the
            coordinator's.
        start: The norm and a fixed projection of the site's initial weights, by which
            the coordinator checks that all sites start from the same weights.
        held: A state that it still has in memory, if any.
        base: From a stage, the digest of each of its pretrained parameters.
        code: The digests of what its plugins compute, if any; see `spec/own_code.py`.
        lacks_device: True if it has another device than the scheme names for it.
    """

    saved: list[CheckpointId]
    digest: Any
    start: list[float]
    held: list[CheckpointId]
    base: dict[str, str] | None = None
    code: dict[str, Any] | None = field(default=None, kw_only=True)
    lacks_device: bool | None = field(default=None, kw_only=True)


class CatchUp(Message, kind="lap"):
    """The coordinator announces the means of the rounds that a site has missed.

    Attributes:
        from_: The site's state to which they apply.
        to: The step that the site has reached once it has applied them.
        history: The history to which its state then belongs.
        reports: Whether the site then sends SiteReady again, so that it can be given
            the means of the rounds that have passed meanwhile.
    """

    from_: CheckpointId
    to: Count
    history: str
    reports: bool


class Means(Message, kind="means"):
    """The coordinator repeats the results of the exchange of `group` at `step`."""

    step: Count
    group: tuple[Count, ...]
    arrays: Sequence[Array] = ()


class Piece(Message, kind="piece"):
    """A site sends a part of its contribution, or gets a part of the results."""

    arrays: Sequence[Array] = ()


class SiteDone(Message, kind="done"):
    """A site has finished its round.

    This replaces the `Done` of local members, which has the loss of every step. A site
    sends only the mean, which reveals less about single examples.

    Attributes:
        converged: Whether a model that learns by sums is done. Other models have None.
        loss: The round's mean loss, or None if the site has not trained in it.
        arrays: The site's replica, if the instruction has asked for it.
        metrics: The round's means of those of `Done.metrics` that may leave the site.
        posted: As in `Done`.
    """

    converged: bool | None = None
    loss: float | None = field(kw_only=True)
    arrays: Sequence[Array] = ()
    metrics: dict[str, float] | None = None
    posted: dict[str, Count] | None = None


class MaskedDone(Message, kind="done"):
    """A site has finished its round, and its only array is the masked mean loss."""

    converged: bool | None = None
    arrays: Sequence[Array] = ()


class MetricSums(Message, kind="sums"):
    """A site reports each metric's sum over its `count` held-out examples.

    For `auroc`, the arrays count the examples of each class in bins of scores.
    `sketch` identifies the site's replica, if `spec/own_code.py` compares it at this
    step.
    """

    step: Count
    count: Count
    sums: dict[str, float]
    arrays: Sequence[Array] = ()
    sketch: list[float] | None = None


class MaskedSums(Message, kind="sums"):
    """A site reports its `MetricSums` under masks, with the sums as the first array."""

    step: Count
    count: Count
    arrays: Sequence[Array] = ()


class StepTimes(Message, kind="pace"):
    """A stage follows a SiteDone with the means of recent steps.

    `down` is the bits a second of its download while that is busy, if it ever was.
    """

    device: str
    step_seconds: float
    waiting_seconds: float
    sent_bytes: float
    received_bytes: float
    down: float | None


class OfferAddress(Message, kind="reach"):
    """A stage agrees to direct routes, and offers an `address` unless that is empty."""

    address: str


class Neighbors(Message, kind="neighbors"):
    """The coordinator names all sites with which a stage may now have a direct route.

    Attributes:
        cards: The `PeerInfo` of each, by its number; see `network/peers.py`.
        certificate: If the stage has offered an address, its certificate as a server.
        report_seconds: How often it has to send Routes while its routes are busy.
    """

    cards: dict[str, PeerInfo]
    certificate: str
    report_seconds: float


class Routes(Message, kind="routes"):
    """A stage names its direct neighbors, with any known bits a second from each."""

    rates: dict[str, float | None]


class InstructionDelta(Message, kind="brief"):
    """A Train, as the fields that differ from those of the connection's last one.

    With direct routes, whole instructions would be most of the coordinator's traffic.
    """

    news: dict[str, Any]


class Leave(Message, kind="leave"):
    """A site asks that all save and pause after this round; see `site/leaving.py`."""


class Finish(Message, kind="finish"):
    """The coordinator tells the run's result, without the metrics of single sites.

    Attributes:
        steps: The number of steps taken. This field, `loss`, `metrics`,
            `steps_per_second` and `best_step` are those of the run's `TrainingResult`.
        evaluations: Those by which the best step was chosen.
        history: The history of the checkpoint that has the resulting model.
    """

    steps: Count
    loss: float | None
    metrics: dict[str, float | None]
    steps_per_second: float | None
    best_step: Count | None
    evaluations: list[Evaluation]
    history: str | None

    @property
    def result(self) -> dict[str, Any]:
        """The fields that a site stores as the run's result."""
        return {key: x for key, x in self.export_fields().items() if key != "history"}

    @property
    def header(self) -> dict[str, Any]:
        """The header, with the result's fields first, then `kind` and `history`."""
        return self.result | {"kind": self.kind, "history": self.history}


class HasModel(Message, kind="has model"):
    """A site has the final model.

    If the site sends the model, it adds JSON that says how to prepare the model's
    inputs. `inputs` is the size of that JSON in bytes.
    """

    inputs: Count


class SendModel(Message, kind="send model"):
    """Either end asks the other for the final model."""


class Model(Message, kind="model"):
    """Either end sends the final model. A site appends its preprocessing as bytes."""

    arrays: Sequence[Array] = ()


class Decline(Message, kind="decline"):
    """Either end says that it cannot send the final model."""


class Bye(Message, kind="bye"):
    """The coordinator needs nothing more from a site."""


class Fail(Message, kind="fail"):
    """A site gives up. Its `cause` is a key of `FAILURES`."""

    cause: str


_BOTH_WAYS = index_kinds(Piece, StageMessage, SendModel, Model, Decline)
FROM_SITE = _BOTH_WAYS | index_kinds(
    Hello,
    Inventory,
    Fetch,
    Scan,
    Summary,
    RosterKeys,
    Seals,
    Moments,
    Keys,
    SiteReady,
    SiteDone,
    ShareState,
    Saved,
    MetricSums,
    NonFinite,
    Repeat,
    Measured,
    Contribute,
    Passed,
    StepTimes,
    OfferAddress,
    Routes,
    Leave,
    End,
    HasModel,
    Fail,
)
TO_SITE = (
    _BOTH_WAYS
    | TO_MEMBER
    | index_kinds(
        Offer,
        RequestInventory,
        FilePart,
        Gathered,
        CatchUp,
        Means,
        Neighbors,
        InstructionDelta,
        Finish,
        Bye,
    )
)


class PolicyError(SetupError):
    """The coordinator has asked for something that the site did not agree to."""


class DeclinedError(SetupError):
    """A site has seen what would leave it, and has not agreed."""


class StageOverflowError(DivergedError):
    """A stage has found a value that is not finite, and the scheme says to stop."""


class QuotaError(RunError):
    """A message would exceed the bytes that a policy allows, and was not sent."""


# The text of a site's error may quote a row of its data, so the coordinator learns only
# a key of this table. Each key maps to the error classes that it stands for, and to the
# phrase that the coordinator's user sees after the words "site 2".
FAILURES: dict[str, tuple[Any, str]] = {
    "data": (
        DataError,
        "could not read its data or the pretrained model, or may not use them",
    ),
    "scheme": (
        (InvalidSchemeError, SchemeError, LegalityError),
        "cannot train this scheme, or may not",
    ),
    "policy": (PolicyError, "was asked for more than its policy allows"),
    "consent": (DeclinedError, "has seen the scheme, and not agreed to it yet"),
    "quota": (QuotaError, "has sent all that its policy allows"),
    "base": (UnequalBaseError, "has another copy of the pretrained model"),
    "overflow": (DivergedError, "has found a value that is not finite"),
    "device": (DeviceError, "has had an error of its device"),
    "setup": (SetupError, "could not be set up"),
    "stop": ((RunInterruptedError, KeyboardInterrupt), "was stopped"),
    "other": (BaseException, "failed"),
}


def classify_failure(error: BaseException) -> str:
    """Returns the first key of `FAILURES` that applies."""
    error = as_device_failure(error) or error
    return next(key for key, (cls, _) in FAILURES.items() if isinstance(error, cls))


def describe_silence(patience: float) -> str:
    """Returns the reason for dropping a site that is connected but does not answer."""
    return f"has not answered for {patience:g} s (see --patience of `serve`)"


def read_version() -> str:
    """Returns Diamond's version, which must be equal at all sites."""
    return RELEASE


def check_site_version(version: Any) -> None:
    """Raises `ValueError`, with a reason to drop the site, if its version differs."""
    if version != (own := read_version()):
        raise ValueError(f"has another version of Diamond: install {own}")


def digest_plugins(plugins: Sequence[str]) -> dict[str, str]:
    """Returns the SHA-256 of each plugin, by the name of its file or module."""
    digests = {}
    for plugin in plugins:
        files = list_package_files(plugin) if is_module_name(plugin) else [plugin]
        # A compiled extension differs between machines, so only source counts.
        text = b"\0".join(Path(x).read_bytes() for x in files if x.endswith(".py"))
        # A checkout on Windows changes the line ends, but not the code.
        text = text.replace(b"\r\n", b"\n")
        digests[Path(plugin).name] = hashlib.sha256(text).hexdigest()
    return digests


def check_plugins(theirs: Mapping[str, Any], own: Mapping[str, str]) -> None:
    """Raises `SetupError` unless a site has exactly the coordinator's plugins."""
    # What the site lacks comes first, since it may have that under another name.
    for name in [*sorted(theirs), *sorted(own)]:
        if theirs.get(name) != own.get(name):
            raise SetupError(_describe_plugin(clean_text(name), theirs, own))


def _describe_plugin(
    name: str, theirs: Mapping[str, Any], own: Mapping[str, str]
) -> str:
    kind = "package" if is_module_name(name) else "file"
    if name not in own:
        others = sorted(own.keys() - theirs.keys())
        # All modules of a package have one digest, so only a file can be misnamed.
        same = [x for x in others if own[x] == theirs.get(name)]
        if same and kind == "file":
            return f"a plugin is known by its name: rename `{same[0]}` to `{name}`"
        given = f", and not `{others[0]}`" if others else ""
        return (
            f"the scheme needs the plugin `{name}`{given}; no code is sent, so get the "
            f"{kind} from its author, read it, and pass it with --plugin"
        )
    if name not in theirs:
        return f"the coordinator has no plugin `{name}`: omit it, or serve with it too"
    return f"`{name}` differs from the coordinator's {kind}: use the same one"


def require(condition: object, request: str) -> None:
    """Raises `PolicyError` about the coordinator's `request` unless `condition`."""
    if not condition:
        refuse(request)


def refuse(request: str) -> NoReturn:
    """Raises `PolicyError`, since the coordinator has asked for `request`."""
    raise PolicyError(
        f"the coordinator asked for {request}, which the scheme does not call for; "
        "nothing was sent in reply"
    )
