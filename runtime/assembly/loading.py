"""Opens a session's data on all processes, and records how it was read.

`load_data` is the entry point. A run that an earlier release began must keep reading
its data as that release did (`data/old_formats.py`), and `read_rules` finds out whether
that is so. What inference needs to know of the data, such as the tokenizer or the
columns' means, is collected here for the run's `inputs.json`.
"""

import functools
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from diamond.compiler.step.batch_tree import Template
from diamond.dsl.check.pretrained_files import advise_pretrained
from diamond.dsl.load import verify_scheme
from diamond.dsl.vocabulary import Arrays, Chats, Even, Policy, Scheme, Transformer
from diamond.dsl.vocabulary.data import Table, Text
from diamond.dsl.vocabulary.plugins import PluginData, make_term
from diamond.dsl.vocabulary.queries.clients import count_data_holders, find_client_block
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import (
    count_sites,
    is_masked,
    list_padding_axes,
)
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.pretrained import has_base
from diamond.runtime.assembly.unscaled import check_scale
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.peers import fail_together, gather_results
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE, RunDirectory
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.old_formats import (
    CURRENT,
    FORMAT_2_MARKER,
    FORMAT_4_MARKER,
    Rules,
    find_rules,
)
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_data import to_dataset
from diamond.runtime.core.data.python.user_datasets import (
    UserDataset,
    flatten_dataset,
    refuse_loader,
)
from diamond.runtime.core.data.sites.clients import ClientDataset, follow_rounds
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.data.sites.doubts import DOUBTS, GAPS
from diamond.runtime.core.data.sites.flow import FLOW
from diamond.runtime.core.data.sites.summaries import gather_site_metadata
from diamond.runtime.core.tasks.user_code.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    SetupError,
    wrap_value_errors,
)
from diamond.runtime.upgrade import former_defaults


def read_rules(run_dir: Path | None, peers: Peers, default: Rules = CURRENT) -> Rules:
    """Returns the rules for reading the data of the run in `run_dir`.

    If an earlier release began that run, they say how that release read data. A new run
    gets the current rules, and without a directory the result is `default`.
    """
    if run_dir is None:
        return default
    peers.run_on_first(find_run_storage(run_dir).refresh)
    rules = find_rules(peers.run_on_first(RunDirectory(run_dir).find_old_format))
    # A private run's checkpoints may all be newer than the run, or it may have none
    # yet. Its budget says what its steps have protected in any case.
    protects_rows = peers.run_on_first(functools.partial(_has_sampled_rows, run_dir))
    holds_fp32 = peers.run_on_first(RunDirectory(run_dir).holds_fp32)
    is_unstacked = peers.run_on_first(RunDirectory(run_dir).is_unstacked)
    return rules._replace(
        protects_rows=protects_rows, holds_fp32=holds_fp32, is_unstacked=is_unstacked
    )


def keep_old_shards(
    scheme: Scheme, run_dir: Path | None, peers: Peers, rules: Rules
) -> Rules:
    """Has a run of an earlier release pad no parameter, as long as its mesh stays.

    On another number of devices, the state of its exchanges is converted in any case.
    """
    sizes = list_padding_axes(scheme)
    is_unpadded = bool(sizes) and rules.is_unpadded
    if sizes and run_dir is not None:
        read = functools.partial(RunDirectory(run_dir).is_unpadded, sizes)
        is_unpadded = peers.run_on_first(read)
    return rules._replace(is_unpadded=is_unpadded)


def _has_sampled_rows(run_dir: Path) -> bool:
    """Returns whether a private run has taken steps that protect single rows."""
    if not os.path.lexists(run_dir / PRIVACY_FILE):
        return False
    from diamond.runtime.extensions.privacy.ledger import ROW, read_ledger

    bookings = read_ledger(run_dir / PRIVACY_FILE).runs.values()
    return any(x.num_drawn and x.unit == ROW for x in bookings)


def keep_old_scheme(scheme: Scheme, options: ReadOptions) -> Scheme:
    """Returns the scheme as the release that began the run understood it.

    Earlier releases built some pretrained models differently. They also read a table's
    `inputs = []` as all columns, whereas it now means none in learning by sums. The
    run's checkpoints fit only the model and the columns that it began with. A private
    run also keeps the unit that it has protected so far.
    """
    scheme = options.rules.keep_unit(scheme, options.log)
    if options.rules.misreads_configs and scheme.train.pretrained:
        from diamond.runtime.extensions.external_models.pretrained.start import (
            keep_format_1_model,
        )

        scheme = keep_format_1_model(scheme, options.root, options.log)
    data = options.rules.unset_empty_inputs(scheme.data, scheme.model)
    if data != scheme.data and not find_regime(scheme.model).has_gradients:
        warning = as_warning(
            "this run began when `inputs = []` took all columns, and keeps "
            "them: train in a new directory to take none"
        )
        options.log(warning)
    return replace(scheme, data=data)


def keep_former_defaults(
    scheme: Scheme, parts: UserParts, run_dir: Path | None, peers: Peers, note: LogFn
) -> tuple[Scheme, dict[str, Any]]:
    """Returns a scheme with the defaults that the run in `run_dir` began under.

    The second result belongs in `inputs.json`, which outlasts the run's checkpoints.
    """
    if run_dir is None:
        return scheme, {}
    began_in = peers.run_on_first(RunDirectory(run_dir).find_first_format)
    if began_in is None or began_in > former_defaults.LAST_FORMAT:
        return scheme, {}
    stated = former_defaults.state_former_defaults(
        scheme, began_in, has_own_model=parts.model is not None
    )
    if stated != scheme:
        note(former_defaults.describe_kept(scheme, stated))
    return stated, {"format": former_defaults.LAST_FORMAT}


def collect_inputs(scheme: Scheme, data: Dataset, rules: Rules) -> dict[str, Any]:
    """Returns what `inputs.json` keeps of the data.

    That is how examples are prepared for the model, how many rows were left out or
    used, the doubts about a table, and a marker if it was read by the rules of an
    earlier release.
    """
    inputs = dict(data.fingerprint.preprocessing)
    if rules.omits_first_tokens and isinstance(scheme.data, Text | Chats):
        inputs = FORMAT_4_MARKER | inputs  # The marker of an older format prevails.
    if flow := data.fingerprint.flow:
        inputs[FLOW] = flow
    if isinstance(scheme.data, Table):
        from diamond.runtime.extensions.tables.sites.comparison import list_doubts

        gaps = [[site, x] for site, kind, x in data.fingerprint.doubts if kind == GAPS]
        found = {DOUBTS: list_doubts(scheme.data, data.fingerprint), GAPS: gaps}
        inputs |= {key: entries for key, entries in found.items() if entries}
    return (
        FORMAT_2_MARKER | inputs if rules.narrow(scheme.data).lacks_cohorts else inputs
    )


def describe_start(
    scheme: Scheme, options: ReadOptions, tokenizer: str | None
) -> dict[str, Any]:
    """Returns what `inputs.json` keeps of a pretrained model and of a chat template."""
    has_start = has_base(scheme, options.root) or isinstance(scheme.data, Chats)
    if not has_start or options.lacks_weights:
        return {}
    from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
        describe_pretrained,
    )

    return describe_pretrained(scheme, options, tokenizer)


def load_data(
    scheme: Scheme,
    options: ReadOptions,
    data: Dataset | None,
    peers: Peers,
    policies: Sequence[Policy] = (),
    user_parts: UserParts = NO_USER_PARTS,
    descriptions: Descriptions | None = None,
) -> tuple[Dataset, Template]:
    """Opens the scheme's data unless `data` overrides it, on all processes together.

    A user's dataset may yield nested batches, such as tuples of dicts. The first result
    is the dataset with *flat* batches, each a single dict of named arrays. The second
    is a template from which the nested structure is restored.
    """
    if scheme.data is None and data is None:
        raise InvalidSchemeError("the scheme has no `data` block, so it cannot be run")
    root, note, rules = options.root, options.log, options.rules
    with fail_together(peers):
        if policies or scheme.policy or is_masked(scheme):
            from diamond.runtime.extensions.policy.enforcement import check_enforceable

            check_enforceable(scheme, data, peers, policies)
        if descriptions and peers.num_processes > 1:
            raise SetupError(
                "--site-data is not built yet for several processes, which compare "
                "their files' names and digests: use `serve` and `join`"
            )
    is_opened_here = data is None
    # Opening may fail on a single host, e.g. on a missing file.
    with fail_together(peers), wrap_value_errors():
        # A missing pretrained model is reported first, since the data's tokenizer may
        # be in its folder.
        if advice := advise_pretrained(scheme.train.pretrained or "", root):
            raise DataError(f"`{scheme.train.pretrained}` does not exist: {advice}")
        if data is None and options.lacks_weights:
            from diamond.runtime.extensions.external_models.pretrained import blank_data

            data = blank_data.make_blank_data(scheme, options)
        if data is None:
            scheme = _omit_replaced_parts(scheme, user_parts)
            gather = functools.partial(gather_results, peers)
            data = open_scheme_data(
                scheme=scheme,
                root=root,
                rank=peers.rank,
                num_processes=peers.num_processes,
                log=note,
                gather_results=gather,
                policies=policies,
                rules=rules,
                descriptions=descriptions,
            )
        data = to_dataset(data)
        if peers.num_processes > 1 and (policies or scheme.policy):
            # A state may hold examples, and all processes would get to see it.
            refuse_loader(data, "a run of several processes under a policy")
    if peers.num_processes > 1 and isinstance(data, UserDataset) and data.for_process:
        data = replace(data, flat=data.for_process(peers.rank, peers.all_gather))
    if scheme.train.privacy is None:
        flat, template = flatten_dataset(data, scheme.train.precision, note, rules)
        if isinstance(data, UserDataset) and user_parts.model is None:
            check_scale(flat, replace(scheme, data=None), note)
    else:
        from diamond.runtime.extensions.privacy.fingerprints import merge_digests
        from diamond.runtime.extensions.privacy.sampling import number_examples

        flat, template = flatten_dataset(number_examples(data), scheme.train.precision)
        with fail_together(peers):
            flat = merge_digests(flat, root, note)
    if is_opened_here:
        flat = gather_site_metadata(flat, peers.all_gather)
    elif isinstance(data, UserDataset) and isinstance(flat, SiteDataset):
        _check_clients(scheme, flat)
        if len(flat.counts) != count_data_holders(scheme):
            raise InvalidSchemeError(
                f"the data has `sites={len(flat.counts)}`, but the scheme has "
                f"{count_sites(scheme)}: match the outermost axis with `replicas`"
            )
        # The user has divided the data among sites in Python, so the scheme was checked
        # without a `partition`. Some settings conflict with sites that have different
        # data. For example, `redundancy = coded` has several replicas compute the same
        # examples, so that a slow one can be left out. To find such conflicts, the
        # scheme is checked again, with a made-up `data` block that has a partition.
        term: Any = make_term(lambda: data, PluginData)
        verify_scheme(replace(scheme, data=term(partition=Even())))
    return follow_rounds(flat, scheme), template


def _check_clients(scheme: Scheme, data: SiteDataset) -> None:
    """Raises unless a dataset from Python has just the clients of the scheme."""
    sites, clients = count_sites(scheme), count_data_holders(scheme)
    if isinstance(data, ClientDataset):
        is_right = (data.num_drawn, len(data.counts)) == (sites, clients)
        is_right = is_right and find_client_block(scheme) is not None
    else:
        is_right = sites == clients
    if not is_right:
        advice = f"give `diamond.dataset` `sites={sites}` and `clients={clients}`"
        if sites == clients:
            advice = f"add `clients = {len(data.counts)}` to the scheme's `replicas`"
        raise InvalidSchemeError(
            f"the data has other clients than the scheme: {advice}"
        )


def _omit_replaced_parts(scheme: Scheme, parts: UserParts) -> Scheme:
    """Keeps the data from being prepared for a model that the user has replaced.

    For the scheme's own model and loss, several chats are packed into one sequence, and
    labels in token arrays are shifted by one position. A model or a loss that the user
    passes from Python may not expect that. The reader of arrays shifts labels only if
    it sees a language model in the scheme, so removing the model turns the shift off.
    """
    match scheme.data, scheme.model:
        case Chats() as chats, _ if parts.model is not None:
            return replace(scheme, data=replace(chats, pack=False))
        case Arrays(), Transformer() if parts.model is not None or parts.loss:
            return replace(scheme, model=None)
    return scheme
