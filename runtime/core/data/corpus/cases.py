"""Reports anomalies in a corpus, and decides on masking attention between documents."""

from collections.abc import Sequence

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary.data import Text, get_max_lost
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.corpus import store
from diamond.runtime.core.data.corpus.markup import MARKUP_PROBLEMS
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.failures import DataError

# Up to this share of each kind of document is taken to merely mention the separator.
# The share of plain files is lower, since one of them may be much of the corpus.
MENTIONS = {"record": 0.5, "plain": 0.1}


def report_cases(
    shards: Sequence[store.Shard], config: Text, options: ReadOptions
) -> bool:
    """Logs what the encoder has noticed, and returns whether to mask attention.

    Attention is normally cut at each separator, so that documents do not see each
    other. The model cannot tell a separator inside a document from one at its end. If a
    few documents mention it, only they are cut in two. If many have it, it is part of
    their form, as between a question and its answer, and attention is not cut at all.

    Raises:
        DataError: If more than `max_lost` of the records lack their text.
    """
    log, cases = options.log, store.merge_tallies(shards)
    if case := cases.get("bytes"):
        count = format_count(case[0], "file")
        log(f"{case[1]}{case[2]}; training on the raw bytes of {count} of this kind")
    total = sum(cases.get(kind, (0,))[0] for kind in ("record", "empty", "blank"))
    # A blank text is no loss, whereas a missing one is probably in another field.
    if (case := cases.get("empty")) and case[0] > get_max_lost(config) * total:
        raise DataError(
            f"{case[0]:,} of {total:,} records have no text (first: {case[1]}, "
            f"{case[2]}): name the `field` that has it, or accept the loss with "
            "`max_lost = 100 %`"
        )
    if blank := [x for kind, x in cases.items() if kind in ("empty", "blank")]:
        log(
            f"left out {sum(x[0] for x in blank):,} of {total:,} records without text "
            f"(first: {blank[0][1]}, {blank[0][2]})"
        )
    if case := cases.get("invalid"):
        count = format_count(case[0], "broken record")
        log(as_warning(f"left out {count} (first: {case[1]}, {case[2]})"))
    problems = {} if config.markup == "learn" else MARKUP_PROBLEMS
    for kind, problem in problems.items():
        if case := cases.get(kind):
            log(as_warning(f"{case[1]} {problem}"))
    if config.split_files or not (case := cases.get("split")):
        return True
    num_split, path, place = case
    fact = f"`{config.separator}` occurs inside {path}{place and ', '}{place}"
    few = sum(share * cases.get(kind, (0,))[0] for kind, share in MENTIONS.items())
    if num_split <= few:
        count = format_count(num_split, "document")
        log(as_warning(f"the separator {fact}, and cuts attention within {count}"))
        return True
    warning = as_warning(
        f"the separator {fact}, so attention is not cut at any separator, "
        "which could hide a question from its answer: set `separator` to a token that "
        "the files do not contain, or `split_files = true` if it divides a file into "
        "unrelated documents"
    )
    log(warning)
    return False
