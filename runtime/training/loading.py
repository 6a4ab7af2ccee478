"""Opens the data and builds the task of a session, with the user's overrides."""

import contextlib
import functools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from diamond.compiler.step.batch_tree import Template
from diamond.compiler.step.task import Task
from diamond.dsl.check.pretrained_files import advise_download
from diamond.dsl.load import verify_scheme
from diamond.dsl.vocabulary import Arrays, Chats, Even, Policy, Scheme, Transformer
from diamond.dsl.vocabulary.plugins import PluginData, make_term
from diamond.dsl.vocabulary.regime import find_regime
from diamond.dsl.vocabulary.roles import count_sites
from diamond.runtime.buckets.homes import find_home
from diamond.runtime.data import Dataset, format_1, format_2, site_data
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.flow import FLOW
from diamond.runtime.data.open_scheme import open_scheme_data
from diamond.runtime.data.site_summaries import gather_site_metadata
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.data.user_datasets import UserDataset, flatten_dataset
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    SetupError,
    wrap_value_errors,
)
from diamond.runtime.policy.enforcement import check_enforceable
from diamond.runtime.privacy.fingerprints import merge_digests
from diamond.runtime.privacy.sampling import number_examples
from diamond.runtime.processes import Peers
from diamond.runtime.processes.peers import fail_together, gather_results
from diamond.runtime.storage.run_layout import RunDirectory
from diamond.runtime.tasks.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.weights.imported import start_model
from diamond.runtime.weights.start import keep_format_1_model


def find_old_format(run_dir: Path | None, peers: Peers) -> int | None:
    """Returns 1 or 2 if the run began in that format, and so keeps its readings."""
    if run_dir is None:
        return None
    peers.run_on_first(find_home(run_dir).refresh)
    return peers.run_on_first(RunDirectory(run_dir).find_old_format)


@contextlib.contextmanager
def keep_readings(old_format: int | None) -> Iterator[None]:
    """Applies the rules of a result of `find_old_format` in the `with` block."""
    with format_1.activate(old_format == 1), format_2.activate(bool(old_format)):
        yield


def keep_old_scheme(scheme: Scheme, root: Path, note: LogFn) -> Scheme:
    """Returns the scheme with the model and the `inputs` that its checkpoints have."""
    scheme = keep_format_1_model(scheme, root, note)
    data = format_2.unset_empty_inputs(scheme.data, scheme.model)
    if data != scheme.data and not find_regime(scheme.model).has_gradients:
        note(
            "warning: this run began when `inputs = []` took all columns, and keeps "
            "them: train in a new directory to take none"
        )
    return replace(scheme, data=data)


def collect_inputs(scheme: Scheme, data: Dataset) -> dict[str, Any]:
    """Returns what `inputs.json` keeps of the data."""
    inputs = dict(data.fingerprint.preprocessing)
    if flow := data.fingerprint.flow:
        inputs[FLOW] = flow
    return format_2.MARKER | inputs if format_2.applies_to(scheme.data) else inputs


def load_data(
    scheme: Scheme,
    root: Path,
    data: Dataset | None,
    peers: Peers,
    note: LogFn,
    policies: Sequence[Policy] = (),
    user_parts: UserParts = NO_USER_PARTS,
) -> tuple[Dataset, Template]:
    """Opens the scheme's data unless `data` overrides it, on all processes together."""
    if scheme.data is None and data is None:
        raise InvalidSchemeError("the scheme has no `data` block, so it cannot be run")
    with fail_together(peers):
        check_enforceable(scheme, data, peers, policies)
        if site_data.is_active() and peers.num_processes > 1:
            raise SetupError(
                "--site-data is not built yet for several processes, which compare "
                "their files' names and digests: use `serve` and `join`"
            )
    is_opened_here = data is None
    # This may fail on a single host, e.g. on a missing file.
    with fail_together(peers), wrap_value_errors():
        # Before the data, whose tokenizer may be in that folder.
        if advice := advise_download(scheme.train.pretrained or "", root):
            raise DataError(f"`{scheme.train.pretrained}` does not exist: {advice}")
        if data is None:
            scheme = _omit_replaced_parts(scheme, user_parts)
            gather = functools.partial(gather_results, peers)
            data = open_scheme_data(
                scheme, root, peers.rank, peers.num_processes, note, gather, policies
            )
    if scheme.train.privacy is not None:
        data = number_examples(data)
    flat, template = flatten_dataset(data, scheme.train.precision, note)
    if scheme.train.privacy is not None:
        with fail_together(peers):
            flat = merge_digests(flat, root, note)
    if is_opened_here:
        flat = gather_site_metadata(flat, peers.all_gather)
    elif isinstance(data, UserDataset) and isinstance(flat, SiteDataset):
        if len(flat.counts) != count_sites(scheme):
            raise InvalidSchemeError(
                f"the data has `sites={len(flat.counts)}`, but the scheme has "
                f"{count_sites(scheme)}: match the outermost axis with `replicas`"
            )
        # The checker has not seen this partition, which `coded` would break.
        term: Any = make_term(lambda: data, PluginData)
        verify_scheme(replace(scheme, data=term(partition=Even())))
    return flat, template


def _omit_replaced_parts(scheme: Scheme, parts: UserParts) -> Scheme:
    """Keeps tokens from being packed or shifted for a model or loss that is unused."""
    match scheme.data, scheme.model:
        case Chats() as chats, _ if parts.model is not None:
            return replace(scheme, data=replace(chats, pack=False))
        case Arrays(), Transformer() if parts.model is not None or parts.loss:
            return replace(scheme, model=None)
    return scheme


def build_task(
    scheme: Scheme,
    root: Path,
    data: Dataset,
    template: Template,
    user_parts: UserParts,
    note: LogFn,
) -> Task:
    """Builds the model, loss and optimizer, starting from any pretrained weights."""
    if scheme.distill is not None and user_parts.model is not None:
        raise InvalidSchemeError(
            "`distill` supports only built-in models; support for others is not built "
            "yet: remove it, or use one of them"
        )
    if scheme.distill is not None and (user_parts.loss or user_parts.metrics):
        raise InvalidSchemeError(
            "`distill` supports only the scheme's loss and metrics; support for others "
            "is not built yet: remove it, or use those"
        )
    # A process that holds only its own site's data cannot read a full sample batch.
    has_all_data = not isinstance(data, SiteDataset) or data.has_all_sites
    read_batch = (lambda: data.batch_at(0)) if has_all_data else None
    task = user_parts.make_task(
        scheme, data, data.example_shapes(), read_batch, template
    )
    return start_model(task, user_parts.model, scheme, root, note)
