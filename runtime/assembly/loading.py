"""Opens a session's data on all processes, and records how it was read.

`load_data` is the entry point. What inference needs to know of the data, such as the
tokenizer or the columns' means, is collected here for the run's `inputs.json`.
"""

import functools
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from diamond.compiler.step.batch_tree import Template
from diamond.dsl.check.pretrained_files import advise_pretrained
from diamond.dsl.load import verify_scheme
from diamond.dsl.vocabulary import Arrays, Chats, Even, Policy, Scheme, Transformer
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.plugins import PluginData, make_term
from diamond.dsl.vocabulary.queries.clients import count_data_holders, find_client_block
from diamond.dsl.vocabulary.queries.roles import (
    count_sites,
    is_masked,
)
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.pretrained import has_base
from diamond.runtime.assembly.unscaled import check_scale
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.peers import fail_together, gather_results
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_data import to_dataset
from diamond.runtime.core.data.python.user_datasets import (
    UserDataset,
    flatten_dataset,
    refuse_loader,
)
from diamond.runtime.core.data.rules import Rules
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
from diamond.runtime.upgrade.configs import keep_misread_model
from diamond.runtime.upgrade.runs import Origin, mark_inputs, read_origin, warn_of_rules


def recall_run(
    scheme: Scheme,
    options: ReadOptions,
    run_dir: Path,
    peers: Peers,
    *,
    has_own_model: bool,
) -> tuple[Scheme, Rules]:
    """Returns the scheme and the rules with which the run in `run_dir` goes on."""
    peers.run_on_first(find_run_storage(run_dir).refresh)
    origin = Origin(*peers.run_on_first(lambda: read_origin(run_dir)))
    scheme = origin.restate(scheme, options.log, has_own_model=has_own_model)
    rules = origin.choose_rules(scheme)
    warn_of_rules(rules, scheme.data, options.log)
    if rules.misreads_configs:
        scheme = keep_misread_model(scheme, options.root, options.log)
    return scheme, rules


def collect_inputs(scheme: Scheme, data: Dataset, rules: Rules) -> dict[str, Any]:
    """Returns what `inputs.json` keeps of the data.

    That is how examples are prepared for the model, how many rows were left out or
    used, the doubts about a table, and what later starts need to find the `rules`.
    """
    inputs = mark_inputs(rules) | dict(data.fingerprint.preprocessing)
    if flow := data.fingerprint.flow:
        inputs[FLOW] = flow
    if isinstance(scheme.data, Table):
        from diamond.runtime.extensions.tables.sites.comparison import list_doubts

        gaps = [[site, x] for site, kind, x in data.fingerprint.doubts if kind == GAPS]
        found = {DOUBTS: list_doubts(scheme.data, data.fingerprint), GAPS: gaps}
        inputs |= {key: entries for key, entries in found.items() if entries}
    return inputs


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
