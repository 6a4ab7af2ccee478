"""Chooses a run's training method: gradient descent, DP-SGD or a statistical fit.

There are three methods: gradient descent, gradient descent with differential privacy,
and learning by sums, in which a step is a pass over all rows. The last two are imported
only for a run that uses them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from diamond.dsl import plugins
from diamond.dsl.legality.exchanges.policy import (
    find_snapshot_period,
    may_take_snapshot,
)
from diamond.dsl.vocabulary import Policy, Scheme, Transformer
from diamond.dsl.vocabulary.external_models.imported import Imported
from diamond.dsl.vocabulary.queries.roles import find_inter_site_axis
from diamond.dsl.vocabulary.registry import find_term
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.storage import presence
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE, RunDirectory
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.tasks.targets import are_tokens
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.core.training.session import GRADIENTS, Method, Session


def choose_gradients(scheme: Scheme) -> Method:
    """Returns the method of a model that learns by gradients, with noise or without."""
    if scheme.train.privacy is None:
        return GRADIENTS
    from diamond.runtime.extensions.privacy.method import PrivateGradients

    return PrivateGradients()


def open_sums(
    scheme: Scheme,
    data: Dataset,
    peers: Peers,
    options: ReadOptions,
    policies: Sequence[Policy],
) -> Session:
    """Returns the session of a model that learns by sums, limited by any policies."""
    from diamond.runtime.extensions.policy.enforcement import limit_passes
    from diamond.runtime.extensions.statistics.method import open_session

    session = open_session(scheme, data, options)
    with fail_together(peers):
        limit_passes(session, options.root, policies, options.log)
    return session


def name_user_sums(scheme: Scheme, algorithm: Any) -> Scheme:
    """Returns the scheme with the user's own algorithm of sums as its model.

    A scheme can only name a model, so the algorithm is registered as a plugin with the
    name `sums`.
    """

    def sums(columns: Any) -> Any:
        return algorithm

    plugins.model(sums)
    entry = find_term("sums", "model")
    assert entry is not None
    return replace(scheme, model=entry.term())


def limit_timed_saves(
    schedule: TrainingSchedule, scheme: Scheme, has_policy: bool
) -> TrainingSchedule:
    """Has a run under a policy save by the clock only at the end of a round.

    A checkpoint shows a site's parameters to the others, and between two exchanges
    those tell of fewer steps than the policy may demand. `has_policy` says whether any
    process has a policy.
    """
    if not (has_policy and (axis := find_inter_site_axis(scheme))):
        return schedule
    return replace(schedule, may_save=partial(may_take_snapshot, scheme, axis))


def choose_default_checkpoint(
    scheme: Scheme, has_policy: bool, run: RunDirectory
) -> int | None:
    """Returns the steps between checkpoints of a private run that sets none, or None.

    Saving by the clock is not enough for such a run. A crash could cost it more steps
    than its privacy budget has to spare.
    """
    if scheme.train.privacy is None or scheme.train.checkpoint is not None:
        return None
    axis = find_inter_site_axis(scheme) if has_policy else None
    if (period := find_snapshot_period(scheme, axis) if axis else 1) is None:
        return None
    from diamond.runtime.extensions.privacy.ledger import read_ledger
    from diamond.runtime.extensions.privacy.spare_steps import choose_checkpoint

    booking = next(iter(read_ledger(run.path / PRIVACY_FILE).runs.values()), None)
    saved_step = max(run.list_saved_steps(), default=0)
    interval = choose_checkpoint(scheme.train.steps, booking, saved_step)
    return interval and max(interval // period, 1) * period


def check_private_start(
    session: Session, run_dir: Path, policies: Mapping[Path, Policy]
) -> None:
    """Refuses a private run before anything is compiled or stored.

    Raises:
        SetupError: If a policy's budget has no room for the run.
        DataError: If the run is new, and would show a value of a single row.
    """
    scheme, model = session.scheme, session.scheme.model
    if scheme.train.privacy is None:
        return
    from diamond.runtime.extensions.privacy.budget import check_budgets
    from diamond.runtime.extensions.privacy.rare_values import check_rare_values

    check_budgets(scheme, run_dir, policies)
    if isinstance(model, Transformer) and session.parts.model is None:
        shows_classes = model.vocabulary is None and not scheme.train.pretrained
    elif isinstance(model, Imported):  # Only a classifier's head follows the data.
        shows_classes = not are_tokens(session.data.example_shapes())
    else:
        shows_classes = session.parts.model is None
    check_rare_values(
        scheme, run_dir, lambda: session.data, shows_classes=shows_classes
    )


def open_batches(
    session: Session,
    run: RunDirectory,
    policies: Mapping[Path, Policy],
    note: LogFn,
    *,
    is_served: bool = False,
    checkpoint: int | None = None,
) -> Dataset:
    """Returns the dataset from which the steps of a run take their batches.

    That is the session's data, or under `privacy` secret random samples of it. A run
    without `privacy` is checked too, since a policy may demand privacy, or the run
    directory may belong to a private run. `open_batches` in `privacy/budget.py`
    explains the arguments and errors. `checkpoint` is the result of
    `choose_default_checkpoint`.
    """
    if not (policies or _concerns_privacy(session.scheme, run)):
        return session.data
    from diamond.runtime.extensions.privacy import budget, method

    scheme, data, count = session.scheme, session.data, session.peers.num_processes
    if checkpoint:
        scheme = replace(scheme, train=replace(scheme.train, checkpoint=checkpoint))
    sampling = method.find_sampling(session)
    return budget.open_batches(
        scheme, data, sampling, run, policies, note, count, is_served=is_served
    )


def record_promise(scheme: Scheme, run: RunDirectory) -> None:
    """Records the scheme's privacy guarantee in the run directory of a coordinator.

    A site records the guarantee when it starts to draw its secret samples. A
    coordinator has no data and draws none, so it calls this instead.

    Raises:
        SetupError: If the directory belongs to a private run that has drawn samples.
    """
    if _concerns_privacy(scheme, run):
        from diamond.runtime.extensions.privacy.promise import write_promise

        write_promise(run.path, scheme)


def _concerns_privacy(scheme: Scheme, run: RunDirectory) -> bool:
    """Returns whether the scheme is private, or the directory has a private run."""
    return scheme.train.privacy is not None or presence.exists(run.path / PRIVACY_FILE)
