"""Decides whether a run may resume from a checkpoint.

Each checkpoint stores a `describe_run` summary of its scheme (the user's training
configuration), data and library versions. On resume, `check_identity` compares it with
the current summary. Settings are compared as text, e.g. `"site = 4, chip = 2"`.

    Changed setting                         Resumable?
    name, hardware, evaluate, checkpoint,   Yes: no effect on the numerics.
      archive, keep, metrics
    train.steps, stop, non_finite           Yes: only affects future steps.
    distill                                 Yes, except for the student's run.
    sharding (`layout.py`), versions        Yes, noting that rounding may differ.
    size of the outermost replica axis      With `may_resize` (see `resize.py`).
    any other setting, or the data          With `may_change`, if the arrays match.
    engine, a population's `vary`,          No.
      the format of a packed base,
      `clients` and their rounds
"""

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.emit import parse_term
from diamond.dsl.syntax.printer import build_settings, format_node, format_term
from diamond.dsl.vocabulary import Scheme, Zero
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.runtime.core.checkpoints.identity import (
    CHECKSUMS,
    OPTIMIZER_FIELD,
    PACKINGS,
    Meta,
    describe_run,
    read_strings,
)
from diamond.runtime.core.checkpoints.layout import (
    BLOCKS_KEY,
    CODEC_FIELD,
    MESH_FIELD,
    drop_layout,
    find_pipeline,
)
from diamond.runtime.core.data.dataset import (
    CONTENTS_KEY,
    NUMBERED_FILE_KEY,
    Fingerprint,
)
from diamond.runtime.failures import SetupError

# This key is not stored. Whoever compares a checkpoint that has batch statistics adds
# it to that checkpoint's metadata, since the settings of a user's model do not tell.
HAS_STATISTICS = "has_statistics"
_ACCEPT_CHANGE = "accept the change with --change (`change=True` in Python)"


def match_digests(saved: Meta, fingerprint: Fingerprint) -> Meta:
    """Gives a checkpoint's digests of files the names that those have now.

    A policy may know a file by its number, and a private run has one digest for all
    its files. Either may have been otherwise when the checkpoint was saved.
    """
    fields = read_strings(saved, "fields")
    if fingerprint.merged:
        # A process knows only the files of its own sites, and the others check theirs.
        if not {*fingerprint.merged.values()} <= {*fields.values()}:
            return saved
        settings = {key: x for key, x in fields.items() if CONTENTS_KEY not in key}
        return {**saved, "fields": {**fingerprint.digests, **settings}}
    for key in [key for key in fingerprint.digests if key not in fields]:
        for old, digest in fields.items():
            is_same = (
                old not in fingerprint.digests and digest == fingerprint.digests[key]
            )
            if is_same and NUMBERED_FILE_KEY in old + key:
                fields[key] = fields.pop(old)
                saved = {**saved, "fields": fields}
                break
    return saved


def find_resized_axis(saved: Meta, current: Meta) -> str | None:
    """Returns the outermost axis if the meshes differ only in its replica count.

    Changes that only affect sharding are ignored. Returns None in all other cases.

    Example:
        >>> replicas = {"replicas over site: consistency": "synchronous"}
        >>> before = {"fields": {"mesh": "site = 4, chip = 2", **replicas}}
        >>> after = {"fields": {"mesh": "site = 3, chip = 2", **replicas}}
        >>> find_resized_axis(before, after), find_resized_axis(before, before)
        ('site', None)
    """
    before = drop_layout(read_strings(saved, "fields"))
    after = drop_layout(read_strings(current, "fields"))
    # A mesh is written `site = 4, chip = 2`, outermost axis first.
    old_axis, _, old_inner = before.get(MESH_FIELD, "").partition(", ")
    new_axis, _, new_inner = after.get(MESH_FIELD, "").partition(", ")
    name = new_axis.partition(" = ")[0]
    if old_axis.partition(" = ")[0] != name or old_inner != new_inner:
        return None
    has_replicas = f"replicas over {name}: consistency" in after
    return name if has_replicas and old_axis != new_axis else None


def list_reshardable_axes(scheme: Scheme) -> list[str]:
    """Returns the axes of `zero` that a run can be sure to resume with at any size.

    Other strategies often reshard too, but only the model tells whether they do.

    Example:
        >>> from diamond.dsl.load import load_text
        >>> scheme, _ = load_text('''
        ...     mesh { site = 2; gpu = 3 }; parallelism { zero over gpu }
        ...     replicas over site { consistency = local(every = 5) }
        ... ''')
        >>> list_reshardable_axes(scheme)
        ['gpu']
    """
    if scheme.train.privacy:  # Its noise is calibrated for the number of processes.
        return []
    fields = drop_layout(describe_run(scheme, "mesh", {})["fields"])
    fixed = fields.get(MESH_FIELD, "").split(", ")
    axes = (axis for axis, _ in iter_strategies(scheme, Zero))
    return [axis.name for axis in axes if f"{axis.name} = {axis.size}" not in fixed]


def is_resharded(saved: Meta, current: Meta) -> bool:
    """Returns whether the device layout changed, other than by `find_resized_axis`."""
    before, after = read_strings(saved, "fields"), read_strings(current, "fields")
    changed = _list_changed(before, after)
    is_new_layout = any(name == MESH_FIELD or " over " in name for name in changed)
    return is_new_layout and find_resized_axis(saved, current) is None


def check_identity(
    saved: Meta,
    current: Meta,
    *,
    may_resize: bool = False,
    may_change: bool = False,
    caveat: str = "",
) -> list[str]:
    """Checks that the current run is compatible with a checkpoint.

    Args:
        saved: Metadata stored in the checkpoint.
        current: Result of `describe_run` for the current run.
        may_resize: Whether to accept a new replica count on the outermost axis.
        may_change: Whether to accept changes to any setting except the engine.
        caveat: Why `--change` alone would not do, which a refusal then says at once.

    Returns:
        One line per change accepted under `may_change`, for display.

    Raises:
        SetupError: If the run is incompatible. Lists the differences and remedies.
    """
    old, new = read_strings(saved, "fields"), read_strings(current, "fields")
    before, after = (drop_layout(x, HAS_STATISTICS in saved) for x in (old, new))
    _check_clients(old, new)
    is_resized = find_resized_axis(saved, current) is not None
    if may_resize and is_resized:
        before[MESH_FIELD] = after[MESH_FIELD]
    if "optimizer" in current:
        # Compare with defaults filled in: spelling out a default is not a change.
        # Text from another Diamond version may not parse, and is compared verbatim.
        with contextlib.suppress(SchemeError):
            optimizer = parse_term("optimizer", before.get(OPTIMIZER_FIELD, ""))
            if format_term(optimizer, with_defaults=True) == current["optimizer"]:
                before[OPTIMIZER_FIELD] = after[OPTIMIZER_FIELD]
    # An optimizer from Python is known by a digest of its state's structure, which
    # differs once the blocks are stacked. Under another pipeline, only the comparison
    # of the arrays can therefore refuse another optimizer.
    optimizers = (fields.get(OPTIMIZER_FIELD, "") for fields in (old, new))
    if (
        all(text.startswith("an optax transformation") for text in optimizers)
        and (is_resharded(saved, current) or BLOCKS_KEY in saved | current)
        and any(map(find_pipeline, (old, new)))
    ):
        before[OPTIMIZER_FIELD] = after[OPTIMIZER_FIELD]
    changed = _list_changed(before, after)
    # An axis may be mere layout on one side only, so show the settings as written.
    was, now = (
        {k: x[k] for k in changed if k in x} for x in (before | old, after | new)
    )
    for name in {"model", "data"}.intersection(was, now):
        was[name], now[name] = _spell_out(name, was[name], now[name])
    differences = describe_differences(was, now)
    if not changed or (may_change and not {"engine", "vary"} & {*changed}):
        _check_packings(saved.get(PACKINGS, {}), current.get(PACKINGS, {}))
        return [line.strip() for line in differences]

    # List the settings that prevent resuming, and the remedies that apply.
    title = "the checkpoint was saved with a different scheme:"
    remedies = [
        "resume with the original scheme",
        current.get("way_out", "choose another output directory with --out"),
    ]
    caveats: list[str] = []
    needs_resize = is_resized and not may_resize
    if all(CONTENTS_KEY in name and name in after for name in changed):
        # The digest of a single file is named `<CONTENTS_KEY> of <file>`.
        if changed == [CONTENTS_KEY] and CHECKSUMS in saved:
            checksums = (read_strings(x, CHECKSUMS) for x in (saved, current))
            changed = _list_changed(*checksums) or changed
        _, _, file = changed[0].partition(" of ")
        others = format_count(len(changed) - 1, "other file")
        more = f", like {others}," if len(changed) > 1 else ""
        source = f"`{file}`{more}" if file else "the data"
        title = f"{source} has changed since this run began:"
        remedies[0] = "resume with the original data"
        if "way_out" not in current:
            remedies.append(_ACCEPT_CHANGE)
    elif "engine" in changed:
        if before.get("engine") == "server":
            remedies[0] += " and `diamondc launch --engine actors`"
    elif "way_out" not in current and "vary" not in changed:
        if needs_resize and len(changed) > 1:
            remedies.append("accept the changes with --change --resize")
        else:
            remedies.append(_ACCEPT_CHANGE)
        caveats = [f"with --change, note that {caveat}"] if caveat else []
    if needs_resize and len(changed) == 1:
        remedies.append("accept the new replica count with --resize")
    advice = f"{', '.join(remedies[:-1])}, or {remedies[-1]}"
    raise SetupError("\n".join([title, *differences, advice, *caveats]))


def _check_clients(old: Mapping[str, str], new: Mapping[str, str]) -> None:
    """Refuses what would mix up the draws of clients, or their states."""
    if not any(name.endswith(": clients") for name in {**old, **new}):
        return

    def select(fields: Mapping[str, str]) -> dict[str, str]:
        kept = {}
        for name, value in fields.items():
            is_strategy = " over " in name and not name.startswith("replicas")
            if name.endswith((": clients", ": steps of a round")) or is_strategy:
                kept[name] = value
        return kept | {
            name: fields.get(name, "") for name in (MESH_FIELD, "train.seed")
        }

    if differences := describe_differences(select(old), select(new)):
        title = (
            "a run with `clients` must keep them, its rounds, its seed and its mesh:"
        )
        advice = "resume with the original scheme, or choose another output directory"
        raise SetupError("\n".join([title, *differences, advice]))


def _spell_out(family: str, *texts: str) -> Sequence[str]:
    """Returns terms with each argument that any of them has, even if at its default."""
    try:
        terms = [parse_term(family, text) for text in texts]
    except SchemeError:  # A user's model is no term, and an old one may not parse.
        return texts
    if len({*map(type, terms)}) > 1 or terms[0] == terms[-1]:
        return texts
    written = {x.name for term in terms for x in build_settings(term)}
    spelled = []
    for text, term in zip(texts, terms, strict=True):
        settings = build_settings(term, with_defaults=True)
        arguments = ", ".join(format_node(x) for x in settings if x.name in written)
        spelled.append(f"{text.partition('(')[0]}({arguments})" if arguments else text)
    return spelled


def _check_packings(saved: Meta, current: Meta) -> None:
    """Refuses to read a kernel's codes in another format, which may have their size."""
    for path in sorted(saved.keys() & current.keys()):
        (old, _, block, _), (new, _, new_block, _) = saved[path], current[path]
        if (old, block) != (new, new_block):
            kept = "`base` of `lora`" if old != new else "the size of `tensor`"
            raise SetupError(
                f"the checkpoint holds `{path}` in {old} in blocks of {block}, and "
                f"this scheme in {new} in blocks of {new_block}: keep {kept}, or "
                "`export` the model and begin a new run from it"
            )


def note_changes(saved: Meta, current: Meta, note: Callable[[str], None]) -> None:
    """Calls `note` for each permitted change that may still affect the numerics."""
    old_steps, new_steps = saved.get("steps"), current.get("steps")
    schedules = current.get("spanning")
    if schedules and old_steps != new_steps:
        names = ", ".join(f"`{name}`" for name in schedules)
        note(
            f"train.steps changed from {old_steps} to {new_steps}: {names} will go "
            "on as if the run had always had the new length"
        )
    if is_resharded(saved, current):
        sides = [read_strings(meta, "fields") for meta in (saved, current)]
        old, new = (fields.get(MESH_FIELD) or "one device" for fields in sides)
        cause = f"resharding the state from {old} to {new}"
        if old == new:
            cause = "the same mesh now divides the work differently"
        note(f"{cause}: the summation order changes, so rounding may differ")
    if _moves_codec(saved, current):
        note(
            "the batch or the model is now divided differently: the pipeline's codec "
            "rounds each microbatch on each device between two stages, so its rounding "
            "moves, and the losses will differ slightly from an unbroken run's"
        )
    version_changes = describe_differences(
        read_strings(saved, "versions"), read_strings(current, "versions")
    )
    if version_changes:
        note(
            "the checkpoint was saved with different versions, so rounding may differ:"
        )
        for line in version_changes:
            note(line)


def _moves_codec(saved: Meta, current: Meta) -> bool:
    """Returns whether a pipeline's codec may now get other arrays to round."""
    sides = [read_strings(meta, "fields") for meta in (saved, current)]
    found = find_pipeline(sides[1])
    if not found or not all(CODEC_FIELD in drop_layout(fields) for fields in sides):
        return False
    # `accumulate` divides the batch too. It is not among the fields, since it changes
    # only the order of a sum in other runs.
    old, new = (
        re.findall(r"\baccumulate += (\d+)", str(meta.get("scheme")))
        for meta in (saved, current)
    )
    # Unless the scheme has a cut, stages on their own hosts choose another one than the
    # mesh engine does.
    is_recut = saved.get(BLOCKS_KEY) != current.get(BLOCKS_KEY) and not found[1].blocks
    return is_resharded(saved, current) or old != new or is_recut


def describe_differences(
    saved: Mapping[str, str], current: Mapping[str, str]
) -> list[str]:
    """Returns an indented line for each key whose value differs or is missing."""

    def show(value: str) -> str:
        is_digest = re.fullmatch("[0-9a-f]{64}", value)
        return f"{value[:12]}..." if is_digest else value

    return [
        f"  {name}: saved {show(saved.get(name, 'nothing'))}, "
        f"now {show(current.get(name, 'nothing'))}"
        for name in _list_changed(saved, current)
    ]


def _list_changed(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return [name for name in {**old, **new} if old.get(name) != new.get(name)]
