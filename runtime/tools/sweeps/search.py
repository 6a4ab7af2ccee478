"""Keeps the state of one hyperparameter search, and decides on its next trial.

A *search* varies the settings that one *scheme*, or training configuration, lists in
its `vary` block. A *trial* is a training run with one choice of their values. The
search's directory is named after the scheme and a digest of all that affects a trial's
result, so the same command finds it again and resumes:

    runs/sweeps/digits-1f3a9c/
      journal.jsonl    the values and the result of each trial
      trial-7/         a run directory; only the best keeps its checkpoints
"""

import contextlib
import glob
import hashlib
import json
import math
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.holes import load_varied
from diamond.dsl.load import LoadResult, load_source
from diamond.dsl.overrides import read_path
from diamond.dsl.support import list_objections
from diamond.dsl.vocabulary import Best, Scheme
from diamond.dsl.vocabulary.evaluation import is_lower_better
from diamond.dsl.vocabulary.queries.roles import find_adaptive_period
from diamond.dsl.vocabulary.vary import Choice, Domain, shorten_path
from diamond.runtime.assembly.preflight import check_hazards, check_new_table
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.storage.run_layout import (
    JOURNAL_FILE,
    PRIVACY_FILE,
    TRIAL_PREFIX,
    RunDirectory,
)
from diamond.runtime.base.system.extras import explain_missing_extra
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import Dataset, LogFn
from diamond.runtime.core.tasks.user_code.digests import CodeDigests
from diamond.runtime.core.tasks.user_code.own_code import names_plugins
from diamond.runtime.core.tasks.user_code.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.shortcuts import take_shortcuts
from diamond.runtime.core.training.trial import count_trial_devices
from diamond.runtime.devices import keep_precision
from diamond.runtime.extensions.policy.daily_limit import check_varied
from diamond.runtime.extensions.privacy.ledger import Booking, read_ledger
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.tools.comparison.curves import check_measurable, make_target
from diamond.runtime.tools.comparison.identity import (
    NO_PLUGINS,
    PluginDigests,
    TrainingIdentity,
    hash_files,
    hash_held_out,
    identify_training,
)
from diamond.runtime.tools.comparison.journal import Journal
from diamond.runtime.tools.comparison.names import RECORD_KEY, TrainingName, choose_name
from diamond.runtime.tools.monitoring.status import read_run_info
from diamond.runtime.tools.sweeps.programs import Programs
from diamond.runtime.tools.sweeps.standings import SEARCH_KEY, Standings
from diamond.runtime.tools.sweeps.trial import Trial
from diamond.runtime.upgrade.former_words import restore_ones
from diamond.runtime.upgrade.journals import (
    has_former_defaults,
    keep_defaults,
    spell_stop,
)

if TYPE_CHECKING:
    from diamond.runtime.tools.sweeps.proposals import Proposer

# A search ends after this many failed trials in a row. Failed trials cost little, so
# they do not count towards the user's limit on trials.
MAX_FAILURES = 50
NAME_DIGITS = 6
# Shortcuts are chosen as for so many trials. The true number may grow with each
# command, and a trial that is resumed must keep its arithmetic.
USUAL_TRIALS = 30
# A search has this key in its journal unless an earlier release has begun it.
_SHORTCUTS_KEY = ("shortcuts",)
_CODE_PATHS = ("model", "train.loss", "train.optimizer", "train.groups")
_WAY_OUT = "name another directory with --out"


class Subject(NamedTuple):
    """A `.diamond` file whose settings are to be searched.

    Attributes:
        source: The file's text.
        overrides: The user's `--set` options.
        start: The scheme as written, in which each `auto` has one of its listed values.
        domains: For each setting that varies, its range or its list of values.
    """

    source: Source
    overrides: tuple[str, ...]
    start: LoadResult
    domains: tuple[Domain, ...]

    def load(self, trial: Trial) -> Scheme:
        """Returns a trial's scheme, or raises a `SchemeError`."""
        overrides = (*self.overrides, *trial.overrides)
        return load_source(self.source, overrides, self.start.scheme.vary).scheme


def load_subject(source: Source, overrides: tuple[str, ...], is_alone: bool) -> Subject:
    """Loads a file, and checks that it can be searched, alone or among others."""
    start, file = load_varied(source, overrides), source.name
    fixed = {shorten_path(read_path(text)) for text in overrides}
    domains = tuple(d for d in start.scheme.vary if shorten_path(d.path) not in fixed)
    if refusals := list_objections(start.scheme, "sweep"):
        raise InvalidSchemeError("\n".join(f"{file}: {x}" for x in refusals))
    if not domains and is_alone:
        raise InvalidSchemeError(
            f"{file} has nothing to search: use `diamondc run`, or add a block "
            "such as `vary { train.optimizer.lr = 1e-4 .. 1e-1 log }`"
        )
    check_varied(start.scheme, (domain.path for domain in domains))
    return Subject(source, overrides, start, domains)


class Options(NamedTuple):
    """What all searches of a sweep share.

    Attributes:
        out: The directory in which each search gets its own.
        criterion: What makes a trial the best. By default `train.keep`, or the loss.
        max_trials: The most trials of each search, if they are limited.
        prunes: Whether trials that lag behind are ended early.
        plugins: The digests of the user's Python files.
        peers: The processes that train each trial together. The first alone decides,
            and writes the journal.
        parts: A model, loss or optimizer from Python, which replaces the scheme's.
        data: A dataset from Python, which replaces the scheme's.
        num_devices: The most devices for a mesh, or None to choose them by the scheme.
    """

    out: Path
    criterion: Best | None = None
    max_trials: int | None = None
    prunes: bool = True
    plugins: PluginDigests = NO_PLUGINS
    peers: Peers = ALONE
    parts: UserParts = NO_USER_PARTS
    data: Dataset | None = None
    num_devices: int | None = None


class Search(Standings):
    """A search that can start, resume and record trials.

    The constructor opens the model and the data of the scheme as written, so that most
    mistakes show before the first trial.

    Attributes:
        history: Pairs of the seconds trained and the best value until then. Values are
            multiplied by `sign`, so that lower is better.
    """

    def __init__(self, subject: Subject, options: Options, note: LogFn) -> None:
        scheme = subject.start.scheme
        self.subject, self.options = subject, options
        criterion = options.criterion or scheme.train.keep or Best()
        sign = 1 if is_lower_better(criterion) else -1
        super().__init__(scheme.name, criterion.metric, sign, subject.domains)
        self.history: list[tuple[float, float]] = []
        self._note = note
        self._proposer = _make_proposer(subject.domains, self.sign, scheme)
        self._is_exhausted = False
        pattern = f"{glob.escape(scheme.name)}-*/{JOURNAL_FILE}"
        earlier = options.peers.run_on_first(
            lambda: [
                path.parent.name
                for path in options.out.glob(pattern)
                if has_former_defaults(path)
            ]
        )
        if not (earlier and self._open(is_earlier=True) in earlier):
            self._open()

    def _open(self, *, is_earlier: bool = False) -> str:
        """Opens the scheme, with former defaults if need be, and names its folder."""
        subject, options, note = self.subject, self.options, self._note
        scheme, _, source_map = subject.start
        root = Path(subject.source.name).parent

        def restate(scheme: Scheme) -> Scheme:
            is_own = options.parts.model is not None
            return keep_defaults(scheme, has_own_model=is_own) if is_earlier else scheme

        def opener(scheme: Scheme) -> Session:
            return open_session(
                restate(scheme),
                root,
                num_devices=count_trial_devices(scheme, options.num_devices),
                peers=options.peers,
                user_parts=options.parts,
                user_data=options.data,
                note=note,
            )

        paths = [domain.path for domain in subject.domains]
        self.programs = Programs(opener, paths, self._take_shortcuts)
        with keep_precision(), source_map.locate_errors():
            session = self.programs.prepare(scheme)
            keep = restate(scheme).train.keep
            check_measurable(
                session, make_target(options.criterion or keep or Best(), 0)
            )
            self.held_out = hash_held_out(session)
            training = identify_training(session, root, options.plugins, self.held_out)
            code = training.code | _digest_listed_code(subject, opener)
        # These decide how a run ends, although not what it computes at a step.
        train = session.scheme.train
        keep, stop = scheme.train.keep, spell_stop(scheme.train.stop)
        rules = train.seed, train.evaluate, keep, stop, train.non_finite
        parts = [self.metric, self.sign, options.prunes, rules]
        parts += [subject.domains, _hash_listed_files(subject.domains, root)]

        def extend(digest: str) -> str:
            text = restore_ones(json.dumps([digest, *parts], default=repr))
            return hashlib.sha256(text.encode()).hexdigest()

        identity = TrainingIdentity(
            settings=extend(training.settings),
            code=code,
            former=extend(training.former)[:NAME_DIGITS],
        )
        chosen = options.peers.run_on_first(
            lambda: choose_name(identity, _read_records(options.out, scheme.name, note))
        )
        self._stored_name = TrainingName(*chosen)
        self.directory = options.out / f"{scheme.name}-{self._stored_name.name}"
        if not is_earlier:  # A trial that is refused would count as failed for good.
            with source_map.locate_errors(), fail_together(options.peers):
                check_hazards(session, note, is_new=True)
            check_new_table(session)
        if options.peers.run_on_first(self._is_from_earlier_release):
            # Its trials go on with the arithmetic that they began with.
            self.programs = Programs(opener, paths, lambda session: session)
        return self.directory.name

    def _take_shortcuts(self, session: Session) -> Session:
        # Each such trial would compile the whole mesh too, for its certificate.
        if session.scheme.policy or find_adaptive_period(session.scheme):
            return session
        return take_shortcuts(session, USUAL_TRIALS, self.options.num_devices)

    def _is_from_earlier_release(self) -> bool:
        try:
            journal = Journal([self.directory / JOURNAL_FILE], self._note)
        except SetupError:  # `open_journal` reports it.
            return False
        return bool(journal.list_keys()) and not journal.get(_SHORTCUTS_KEY)

    def open_journal(self) -> None:
        """Reads the trials of earlier commands. The directory must be locked."""
        self._journal = Journal(
            [self.directory / JOURNAL_FILE],
            self._note,
            command="sweep",
            way_out=_WAY_OUT,
        )
        if not self._journal.list_keys():
            self._journal.put(_SHORTCUTS_KEY, True)
        if self._journal.get(SEARCH_KEY) is None:
            self._journal.put(SEARCH_KEY, self.describe(self.subject.start.scheme))
        self._stored_name.keep(self._journal, _WAY_OUT)
        self.read_trials(self._journal)
        for trial in self.trials:
            if self._proposer and trial.status != "paused":
                self._proposer.add(trial, self._find_length(trial))
        with contextlib.suppress(TypeError, ValueError):
            pairs = self._journal.get(("history",))
            self.history = [(float(t), float(x)) for t, x in pairs if t > 0]
        self._discard_checkpoints(self.trials)

    @property
    def seconds(self) -> float:
        """The time that all trials have taken."""
        return sum(trial.seconds for trial in self.trials)

    def find_run(self, trial: Trial) -> Path:
        """Returns the run directory of a trial."""
        return self.directory / f"{TRIAL_PREFIX}{trial.number}"

    @property
    def has_work(self) -> bool:
        """Whether a trial is paused, or another may start."""
        if self.trials and self.trials[-1].status == "paused":
            return not self._is_exhausted
        trained = sum(trial.status != "failed" for trial in self.trials)
        is_full = trained >= (self.options.max_trials or math.inf)
        is_full |= bool(self.trials) and self._proposer is None
        return not (is_full or self._is_exhausted)

    def find_next(self) -> Trial | None:
        """Returns the paused trial or a new one, or None if no more can be found."""
        if self.trials and self.trials[-1].status == "paused":
            return self.trials[-1]
        values = self._proposer.propose() if self._proposer else {}
        latest = self.trials[-MAX_FAILURES:]
        if sum(trial.status == "failed" for trial in latest) == MAX_FAILURES:
            warning = as_warning(
                f"{self.name}: {MAX_FAILURES} trials in a row failed, so the "
                "search ends: list values in `vary` that go together"
            )
            self._note(warning)
            values = None
        if values is None:
            self._is_exhausted = True
            return None
        trial = Trial(len(self.trials) + 1, values)
        # An existing directory is from a trial whose line in the journal was lost.
        shutil.rmtree(self.find_run(trial), ignore_errors=True)
        self.trials.append(trial)
        self.keep(trial)
        return trial

    def charge(self, trial: Trial, size: float, limit: float) -> str | None:
        """Books the `size` bytes that a trial will send against the policy's `limit`.

        If all trials together would exceed it, the search ends, and the result is
        advice for the user. Otherwise the result is None.
        """
        sent = sum(self._journal.get(("bytes", n)) or 0 for n in range(1, trial.number))
        if sent + size > limit:
            self._is_exhausted = True
            return f"raise the policy's `bytes` above {format_bytes(sent + size)}"
        if size:
            self._journal.put(("bytes", trial.number), size)
        return None

    def check_budget(self, trial: Trial, scheme: Scheme) -> str | None:
        """Ends the search, and says why, if a trial would exceed the privacy budget."""
        if (privacy := scheme.train.privacy) is None:
            return None
        # A paused trial has already booked its budget, which must not count twice. The
        # ledger in the trial's own directory has the name of that booking.
        own = next(iter(read_ledger(self.find_run(trial) / PRIVACY_FILE).runs), "")
        ledger = read_ledger(self.directory / PRIVACY_FILE)
        booking = Booking(privacy.epsilon, privacy.delta, 0, {})
        if name := ledger.find_exceeded(own, booking, scheme.policy):
            self._is_exhausted = True
            total = ledger.count_spent(name, own) + getattr(booking, name)
            return f"raise the policy's `{name}` to {total:g}"
        return None

    def add_value(self, value: float, seconds: float) -> None:
        """Extends the history by an evaluation, `seconds` after the one before."""
        age, best = self.history[-1] if self.history else (0.0, math.inf)
        if math.isfinite(value):
            best = min(best, self.sign * value)
        if len(self.history) > 1 and self.history[-2][1] == best:
            del self.history[-1]  # The ends of a plateau describe it.
        if math.isfinite(best):
            self.history.append((age + seconds, best))

    def should_prune(self, trial: Trial) -> bool:
        """Whether a trial lags so far behind the finished ones that it should end."""
        if not (self._proposer and self.options.prunes and trial.points):
            return False
        return self._proposer.should_prune(trial, self._find_length(trial))

    def _find_length(self, trial: Trial) -> int:
        """Returns the steps that a trial was to take, which its values may decide."""
        with contextlib.suppress(SetupError, KeyError, TypeError):
            return max(int(read_run_info(self.find_run(trial))["steps"]), 1)
        return max(trial.step, 1)

    def keep(self, trial: Trial) -> None:
        """Writes a trial to the journal. An ended trial must be written only once."""
        key = "trial", trial.number
        self._journal.put_all({key: trial.to_json(), ("history",): self.history})
        if trial.status != "paused":
            if self._proposer:
                self._proposer.add(trial, self._find_length(trial))
            # The trial that now ranks second may have been the best until now.
            self._discard_checkpoints([trial, *sorted(self.trials, key=self.rank)[:2]])

    def _discard_checkpoints(self, trials: Sequence[Trial]) -> None:
        best = self.best
        for trial in trials:
            if trial.status != "paused" and trial is not best:
                run = RunDirectory(self.find_run(trial))
                shutil.rmtree(run.checkpoints, ignore_errors=True)


def _read_records(out: Path, scheme_name: str, note: LogFn) -> dict[str, Any]:
    """Returns what `choose_name` needs to know of a scheme's searches in `out`."""
    pattern = f"{glob.escape(scheme_name)}-{'?' * NAME_DIGITS}"
    records: dict[str, Any] = {}
    for folder in sorted(out.glob(pattern), key=lambda x: x.lstat().st_mtime):
        name = folder.name[-NAME_DIGITS:]
        try:
            records[name] = Journal([folder / JOURNAL_FILE], note).get(
                (RECORD_KEY, name)
            )
        except SetupError:  # That is reported if this search needs the journal.
            records[name] = None
    return records


def _digest_listed_code(
    subject: Subject, open_scheme: Callable[[Scheme], Session]
) -> CodeDigests:
    """Returns the digests of code that only a listed value calls, such as a plugin."""
    choices = [
        (domain.path, value)
        for domain in subject.domains
        if isinstance(domain, Choice) and domain.path.startswith(_CODE_PATHS)
        for value in domain.values
        if not re.fullmatch(r"[-+.\de_]+", value)  # A number seldom selects code.
    ]
    digests = {}
    for path, value in choices:
        # A value that fails is reported by its trials.
        with contextlib.suppress(Exception):
            scheme = subject.load(Trial(0, {path: value}))
            if names_plugins(scheme):
                for part, digest in open_scheme(scheme).code_digests.items():
                    digests[f"{part} for `{path} = {value}`"] = digest
    return digests


def _hash_listed_files(domains: Sequence[Domain], root: Path) -> str:
    """Returns a digest of whatever files the strings in lists name, such as data."""
    # The strings of other settings are patterns of parameter names, and `"*"` as a file
    # name would match the sweep's own files.
    listed = [d for d in domains if d.path.startswith(("data.", "train.pretrained"))]
    texts = (
        x for domain in listed if isinstance(domain, Choice) for x in domain.values
    )
    paths = []
    for pattern in re.findall(r'"([^"]+)"', " ".join(texts)):
        for name in sorted(glob.glob(pattern, root_dir=root, recursive=True)):  # noqa: PTH207
            paths += [root / name, *sorted((root / name).rglob("*"))]
    return hash_files(paths)


def _make_proposer(
    domains: Sequence[Domain], sign: int, scheme: Scheme
) -> "Proposer | None":
    if not domains:
        return None
    with explain_missing_extra("sweep", "a sweep over `vary` needs optuna"):
        from diamond.runtime.tools.sweeps.proposals import Proposer
    return Proposer(domains, sign, scheme.train.seed)
