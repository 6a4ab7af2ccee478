"""Checks a scheme against a site's data-sharing policy.

In federated training, a *site* is an organization with private data, and its `policy`
block limits what leaves it. This module checks that the scheme's data, model and mesh
are of a kind to which the limits can be applied. `exchanges/policy.py` checks how often
and in which encoding updates leave. Byte budgets depend on the model's size, and the
limits on files, columns and rows on the data, so the runtime enforces those.
"""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.exchanges.masks import check_roster
from diamond.dsl.legality.exchanges.policy import check_exchanges
from diamond.dsl.legality.finding import Finding, PathLabel, report_violation
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.data import Arrays, Chats, Digits, Images, Table, Text
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.models import Clicks, Transformer
from diamond.dsl.vocabulary.parallelism import Rows
from diamond.dsl.vocabulary.policy import DEFAULT_ROWS, Policy
from diamond.dsl.vocabulary.queries.roles import (
    find_inter_site_axis,
    find_person_column,
    is_built_in,
    is_masked,
    iter_strategies,
    list_dividing_clauses,
)
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.sums import KMeans, learns_by_sums


def check_policy(scheme: Scheme) -> Iterator[Finding]:
    """Checks inter-site communication against `scheme.policy`, if there is one."""
    if scheme.policy is None:
        return
    yield from _check_lookups(scheme)
    yield from check_budget(scheme, scheme.policy)
    yield from check_window(scheme, scheme.policy)
    yield from check_roster(scheme.policy.roster)
    if (axis := find_inter_site_axis(scheme)) is None:
        return
    # A policy only covers exchanges between replicas, so no parallelism strategy may
    # span the sites.
    for parallel in list_dividing_clauses(scheme):
        if parallel.axis == axis.name:
            yield report_violation(
                f"`{term_name(parallel.strategy)}` over `{axis.name}` sends "
                "intermediate values at every step, but the policy only allows "
                "exchanges between replicas",
                ("parallelism", axis.name),
                f"`replicas over {axis.name}`",
                setting="every",
            )
    yield from check_data_kind(scheme, scheme.policy)
    yield from _check_sites(scheme, scheme.policy, axis)
    if learns_by_sums(scheme.model):
        yield from _check_passes(scheme, scheme.policy)
        return
    yield from check_exchanges(scheme, scheme.policy, axis)


def _check_lookups(scheme: Scheme) -> Iterator[Finding]:
    """Rejects embedding tables whose exchanges tell what single examples look up."""
    for axis, _ in iter_strategies(scheme, Rows):
        yield Finding(
            "D127",
            f"`policy` cannot be combined with `rows over {axis.name}`: the rows that "
            "a step sends tell what single examples look up",
            ("policy",),
            help="keep the tables dense",
            labels=((("parallelism", axis.name), "`rows` here"),),
        )
    if isinstance(scheme.model, Clicks):
        yield Finding(
            "D127",
            "`policy` cannot be combined with `clicks`: a category of a single example "
            "gets a row of its own, which the exchanges reveal",
            ("policy",),
            help="use `mlp`, for which a policy refuses rare categories",
            labels=((("model",), "the model"),),
        )


def check_budget(scheme: Scheme, policy: Policy) -> Iterator[Finding]:
    """Checks that a run's privacy guarantee is within the budget of its policy.

    The policy's `epsilon` and `delta` limit all runs on the data together. This check
    sees only one run, and the runtime adds up what all runs have spent.
    """
    train = scheme.train
    if not (policy.epsilon or policy.delta or policy.group):
        return
    labels = ((("policy", "epsilon"), "the policy"),)
    if policy.epsilon is None or policy.delta is None:
        message = "a policy needs both `epsilon` and `delta`, as neither holds alone"
        if not (policy.epsilon or policy.delta):
            message = "a policy's `group` is the unit of its `epsilon`, but it has none"
        yield Finding("D211", message, ("policy",), "e.g. `epsilon = 8; delta = 1e-4`")
        return
    if train.privacy is None and scheme.model is None and scheme.data is None:
        # A file with only a policy trains nothing, so it needs no `privacy`.
        return
    if train.privacy is None:
        message = "the policy allows only runs with differential privacy"
        expected = "`privacy = private(epsilon = ...)` in `train`"
        yield Finding("D211", message, ("train",), expected, labels=labels)
        return
    for name in ("epsilon", "delta"):
        if (wanted := getattr(train.privacy, name)) > (limit := getattr(policy, name)):
            message = f"`{name}` is {wanted:g}, but the policy allows {limit:g} in all"
            path = ("train", "privacy", name)
            yield Finding("D211", message, path, f"at most {limit:g}", labels=labels)
    yield from check_person(scheme, policy)
    for name in ("keep", "stop"):
        if getattr(train, name) is not None:
            message = (
                f"`{name}` needs held-out metrics without noise, which the "
                "policy's `epsilon` keeps at the site"
            )
            path = ("train", name)  # type: ignore[assignment]
            yield Finding("D211", message, path, help="remove it", labels=labels)


def check_person(scheme: Scheme, policy: Policy) -> Iterator[Finding]:
    """Rejects a private scheme that does not protect the persons of the policy."""
    column = find_person_column(scheme)
    if not policy.group or (column or "").casefold() == policy.group.casefold():
        return
    unit = f"each `{column}`" if column else "single examples"
    yield Finding(
        "D211",
        f"the run protects {unit}, but the policy requires each `{policy.group}`",
        ("data",),
        help=f"start a new run on a table with `group = {policy.group}`, and without "
        "`unit = row`",
        labels=((("policy", "group"), "the policy"),),
    )


def check_data_kind(scheme: Scheme, policy: Policy) -> Iterator[Finding]:
    """Rejects data to which the limits on files, columns or rows cannot be applied."""
    data = scheme.data
    if isinstance(data, Table) and data.key is not None:
        yield report_violation(
            "`key` discloses the targets and a digest of each key, which no policy "
            "allows",
            ("data", "key"),
            "a table without `key`",
            setting="rows",
        )
    has_names = isinstance(data, Table) or (
        isinstance(data, Arrays) and data.file.endswith(".npz")
    )
    is_public = is_built_in(data)
    has_rows = isinstance(data, Digits | Arrays | Table | Images | Chats)
    # `text` would read a whole table, with the columns that are not allowed.
    can_limit = {
        "files": has_rows or isinstance(data, Text),
        "columns": has_names or is_public,
        "rows": has_rows,
    }
    for setting, is_possible in can_limit.items():
        if getattr(policy, setting) is not None and not is_possible:
            yield report_violation(
                f"the policy limits `{setting}`, which cannot be checked for this data",
                ("data",),
                f"`data table`, a .npz file, or a policy without `{setting}`",
                setting,
            )


def check_window(scheme: Scheme, policy: Policy) -> Iterator[Finding]:
    """Rejects text whose windows, the units of `epsilon`, the site has not allowed.

    The site's files decide what a row, an image or a conversation is. Text is cut into
    windows by the scheme, and `text` reads any file. A scheme could so cut one person's
    row of a table into many units, whose privacy losses add up.
    """
    data, model = scheme.data, scheme.model
    if policy.epsilon is None or not isinstance(data, Text) or is_built_in(data):
        return  # Without `files`, the text is public.
    window = model.context if isinstance(model, Transformer) else data.context
    kept = "a run that has begun then goes on, with what it has spent"
    if window is None:
        message = "the policy's `epsilon` needs to know the length of a window of text"
        advice = "set `context` in `data`, and the least `window` in the policy"
    elif policy.window is None:
        message = (
            f"`text` makes every {format_count(window, 'token')} a unit of `epsilon`, "
            "but the policy has no `window`"
        )
        advice = (
            "if one such window is what the site wants to protect, add "
            f"`window = {window}` to the policy; {kept}"
        )
    elif window < policy.window:
        message = (
            f"a window has {format_count(window, 'token')}, but the policy requires "
            f"{policy.window:,}"
        )
        advice = "raise `context`, or lower the policy's `window`"
    elif get_folder(model) and policy.models is None:
        # It may come from the coordinator, and make many tokens of each character.
        message = "the model's own tokenizer decides how much text a `window` holds"
        advice = f"check the model, and list it in the policy's `models`; {kept}"
    else:
        return
    label: PathLabel = (("policy", "epsilon"), "the policy")
    yield Finding("D211", message, ("data",), help=advice, labels=(label,))


def _check_sites(scheme: Scheme, policy: Policy, axis: Axis) -> Iterator[Finding]:
    """Requires masks, over enough sites. `join` holds their keys against `roster`."""
    if (policy.sites or policy.roster) and not is_masked(scheme):
        yield report_violation(
            "the coordinator would see what each site sends, but the policy requires "
            "masked sums",
            ("replicas", axis.name),
            "`centralization = allreduce(masked = true)`",
            "sites" if policy.sites else "roster",
        )
    elif axis.size < (policy.sites or 0):
        yield report_violation(
            f"a sum has {axis.size} sites, but the policy requires {policy.sites:,}",
            ("mesh", axis.name),
            "more sites",
            "sites",
        )


def _check_passes(scheme: Scheme, policy: Policy) -> Iterator[Finding]:
    """Checks learning by sums. The runtime counts a pass's `examples` and `rows`."""
    codecs = {type(term) for term in policy.compression}
    conflicts = {
        "every": policy.every > 1 and "sends its sums at every step",
        "compression": codecs
        and NoCompression not in codecs
        and "sends its sums without compression",
        "rows": isinstance(scheme.model, KMeans)
        and (policy.rows or DEFAULT_ROWS) > 1
        and "sends sums of clusters that may differ by one row between two passes",
    }
    for setting, conflict in conflicts.items():
        if conflict:
            way_out = "with `rows = 1`" if setting == "rows" else f"without `{setting}`"
            yield report_violation(
                f"`{term_name(scheme.model)}` {conflict}, which the policy's "
                f"`{setting}` does not allow",
                ("model",),
                f"another model, or a policy {way_out}",
                setting,
            )
