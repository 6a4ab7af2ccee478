"""The built-in data sources: the choices for a scheme's `data` block.

    data table { files = "sales/*.parquet"; target = price; batch = 512 }

File paths are relative to the `.diamond` file and must stay inside its directory. The
files are only opened at run time, by `runtime/core/data/`. For federated learning, a
`partition` splits the examples across sites: the replicas along the outermost axis.
"""

from collections.abc import Sequence
from pathlib import Path, PurePath
from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, Unlisted, arg
from diamond.dsl.vocabulary.cohort import Among, Order, Within
from diamond.dsl.vocabulary.partition import Partition
from diamond.dsl.vocabulary.phases import Scheduled, join_phases
from diamond.dsl.vocabulary.plugins import PluginData, _partition_arg

CHAT_CONTEXT = 512
MAX_LOST = 0.1
_IGNORED = -100  # the targets of `chats` outside the answers


def _held_out_arg(default: float, alternative: str | None = None, **spec: Any) -> Any:
    """Declares `held_out`. `alternative` describes the string it may take instead."""
    doc = "fraction held out for evaluation"
    if alternative:
        doc += f", or {alternative} with the evaluation set"
    return arg(doc, default=default, unit="ratio", minimum=0.0, maximum=0.9, **spec)


def _column_arg(contents: str) -> Any:
    """Declares an optional argument that names a table column."""
    return arg(f"column of {contents}", default=None, allows_bare_name=True)


def _detected_arg(doc: str, **spec: Any) -> Any:
    """Declares an optional argument that overrides what a table's files suggest."""
    return arg(f"{doc}; detected by default", default=None, **spec)


@record
class Digits(Term):
    """The 1,797 handwritten digits of scikit-learn: 8 x 8 images in ten classes."""

    batch: int = arg("global batch size", default=256, minimum=1)
    held_out: float = _held_out_arg(0.2)
    partition: Partition | None = _partition_arg()


def _invalid_arg(subject: str) -> Any:
    """Declares what happens to a record that cannot be learned."""
    doc = f"refuse a {subject}, or leave it out and count it"
    return arg(doc, default="refuse", choices=("refuse", "drop"))


def _read_as_arg(default: str) -> Any:
    """Declares the type to which the numbers of a file are first rounded."""
    doc = f"type to which numbers are rounded as they are read; by default {default}"
    return arg(doc, default=None, choices=("fp32", "fp64"))


def _max_lost_arg(subject: str) -> Any:
    """Declares how much of the data may be lost before it is refused."""
    doc = f"largest share of {subject}; by default 10 %"
    return arg(doc, default=None, unit="ratio", minimum=0.0, maximum=1.0)


def _field_arg(default: str) -> Any:
    """Declares the field of records that has their text."""
    doc = f"field of the records that has the text; by default {default}"
    return arg(doc, default=None, allows_bare_name=True)


@record
class TextSource(Term):
    """A named part of a corpus, to mix with others or to hold out.

    A source's share of the sequences is its weight divided by the sum of all weights,
    whatever its size. A source that runs out begins its next epoch, and `explain` tells
    how many each gets.

    A weight may change in phases, whose lengths are in steps, tokens or epochs of all
    sources together: `weight = 8 for 20G tokens, then 2`. A length may also be a share
    of the run, such as `90 %`. Each source then continues where it was. To change the
    mixture of a run that has begun, add a phase that starts after its last step, or
    give other weights and `--change`. A new `train.steps` moves the phases that are
    shares, and then needs `--change` too.

    To change a weight with `--set` or `vary`, write it as a constant of `let`.

    Example:
        >>> web = TextSource("web", "web/*.parquet", weight=8)
    """

    name: str = arg("name in the log and in `explain`", is_identifier=True)
    files: str = arg("file pattern, relative to the scheme")
    weight: float | Scheduled[float] = arg(
        "share of the sequences, relative to the other sources",
        default=1.0,
        unit="ratio",
        minimum=0.0,
        allows_schedule=True,
        allows_data_phases=True,
    )
    field: str | None = _field_arg("the `field` of `text`")


def find_unweighted_step(weights: Sequence[float | Scheduled[float]]) -> int | None:
    """Returns the first step at which all weights are 0, if there is one."""
    return next((x.start for x in join_phases(weights) if not any(x.value)), None)


@record
class Text(Term):
    """A corpus for next-token prediction: plain text, records of text, or tokens.

    Without `files` or `sources`, the corpus is the source code of the Python standard
    library.

    A plain file is one document. It is UTF-8, or UTF-16 or UTF-32 with a byte order
    mark, and may be compressed with gzip, bzip2, xz or Zstandard. In JSON Lines,
    Parquet and Arrow, each record is a document. The same holds for other JSON and for
    CSV if `field` is set, or if their records have a field `text`. Records without text
    are left out and counted, and at most `max_lost` may lack the field or have null.
    Other JSON and CSV count as plain files, as in a corpus of source code. If they are
    more than a tenth of a source, that needs `markup = learn`.

    A pattern may list names, as `{web,code}/*.txt` does, or have a range such as
    `{00..99}`. It may also be a prefix of Megatron's, or a folder of `save_to_disk`.

    Files of tokens are read where they lie: a `.npy` of integers, Megatron's `.bin`
    beside its `.idx`, datatrove's `.ds`, and nanoGPT's `.bin` with or without a header.
    Without a `tokenizer`, their largest token decides the size of the vocabulary, the
    `separator` is a token's number, and the model cannot `sample`. With a `tokenizer`,
    a `field` may also have lists of tokens. The `separator` is added only to such lists
    and to Megatron's documents, and only if they lack an end token.

    Other files are tokenized once, into a cache that `diamondc cache` lists and clears.
    Hosts that share the cache share the work. `diamondc tokenize` instead writes a
    tokenized corpus for all hosts, whose `.tokenstore` is then named as `files`. Each
    document begins with the tokens that its tokenizer puts first, such as `<bos>`.

    An epoch reads every window of `context` tokens once. Later epochs cut the windows
    at other places, and may leave out fewer than `context` tokens at the end of a
    source. A run resumes as long as the tokens are the same, even if their files were
    renamed or converted.

    A `held_out` fraction is taken from each source, in at most 512 chunks of 16,384
    tokens. An evaluation reads up to 512 windows of each held-out text, and reports a
    loss such as `web/loss` for each that has a name.

    If the `separator` also occurs inside a document, the run warns, and cuts attention
    there too. If over half of the records or a tenth of the plain files have it, the
    run does not restrict attention at all. With `split_files = true`, it treats every
    separator as the end of a document. `predict` and `sample` never restrict attention
    in this way, so give them one document in each example.

    Example:
        >>> corpus = Text(files="books/*.txt", tokenizer="tokenizer.json")
    """

    batch: int = arg("global batch size, in sequences", default=32, minimum=1)
    files: str | None = arg("file pattern, relative to the scheme", default=None)
    tokenizer: str | None = arg(
        "a Hugging Face `tokenizer.json`; by default, tokens are bytes", default=None
    )
    separator: str | int | None = arg(
        "token appended to each document; setting it masks attention across them",
        default=None,
        minimum=0,
    )
    held_out: float | str | tuple[TextSource, ...] = _held_out_arg(
        0.05, alternative="a file pattern or a list of sources", family="source"
    )
    split_files: bool = arg(
        "let a `separator` inside a document end it, instead of turning masks off",
        default=False,
    )
    partition: Partition | None = _partition_arg()
    context: int | None = arg(
        "tokens in a window for your own model; by default 128", default=None, minimum=1
    )
    field: str | None = _field_arg("`text`")
    sources: tuple[TextSource, ...] = arg(
        "the parts of a mixture, in place of `files`", default=(), family="source"
    )
    invalid: str = _invalid_arg("record that is broken")
    markup: str | None = arg(
        "refuse JSON and CSV files without the `field`, which is the default, or learn "
        "them as they are written",
        default=None,
        choices=("refuse", "learn"),
    )
    between: str | None = arg(
        "what follows a record's text if there is no `separator`; by default a blank "
        "line",
        default=None,
        choices=("blank_line", "nothing"),
    )
    max_lost: float | None = _max_lost_arg("the records that may lack their text")


@record
class Variable(Term):
    """Gives a value to a variable of the chat template, such as `enable_thinking`.

    `diamondc sample --chat` passes the same values. An export keeps the template as it
    is, so pass them to `apply_chat_template` of `transformers` too.
    """

    name: str = arg("the variable's name in the template", allows_bare_name=True)
    value: str | float | bool = arg("its value", allows_bare_name=True)


@record
class Chats(Term):
    """Conversations in JSON, Parquet, Arrow or CSV files. The loss is on the answers.

    JSON has one conversation on each line, or all in one array. JSON and CSV may be
    compressed with gzip, bzip2, xz or Zstandard.

    An answer is not learned if its `weight`, `train`, `training`, `loss`, `loss_mask`
    or `step_loss_mask` is 0 or false, or if it is `masked`. A conversation with such a
    field, or with a `label` of false, is left out.

    An answer's reasoning may be between `<think>` and `</think>`, in a part of the type
    `thinking`, or in the field `reasoning_content`, `reasoning` or `thinking`. A field
    is moved to where the template reads it. If the template keeps only the last
    answer's reasoning, each earlier answer that has some is learned from a copy of the
    conversation that ends with it. Under `privacy` there are no such copies, so use
    `answers = last` there.

    The role `developer` becomes `system` if the template drops or refuses it. A tool's
    result is never learned, and one that is an object becomes JSON text.

    If the template has `{% generation %}` blocks, the tokens inside them are the ones
    that are learned. In the templates of the library TRL, these blocks include a line
    break after the end token.

    Diamond tokenizes with `tokenizer.json`, as `PreTrainedTokenizerFast` does. The
    `AutoTokenizer` of `transformers` 5 can differ: for SmolLM2, it splits several
    blanks before a digit in another way. If a message contains the text of a special
    token, such as `<|im_end|>`, that text becomes the special token, and the run warns.

    The built-in GPT-2, your own models, and imported models that cannot keep the
    conversations of a sequence apart, such as Mamba, get one conversation in each
    sequence. So do files too small to fill a packed batch.

    A conversation that is longer than a sequence continues in further ones, except
    under `privacy`. Each has the opening system messages and the tools, and begins with
    a question. It repeats earlier turns for up to half of its length, or more if no
    further answer fits, and does not learn them again. An answer that does not fit even
    with only its question loses its end. The data is refused if more than `max_lost` of
    the answers or of their tokens are lost in this way. So it is if the template leaves
    out messages or reasoning in more than that share of the conversations.

    A `held_out` fraction goes by a hash of each conversation's messages, without its
    system messages and white space. Its share is therefore only near the stated one,
    and a small file may have none. A held-out conversation whose tokens are also
    trained on is not evaluated. With `split = position`, the share is exact, and copies
    are evaluated, but an edit of the files can hold out what was trained on.

    A template that asks for today's date always gets 26 July 2024, so that a run can
    resume on another day.

    Example:
        >>> data = Chats("chats/*.jsonl", context=1024)
    """

    files: str = arg("file pattern, relative to the scheme")
    batch: int = arg("global batch size, in sequences", default=4, minimum=1)
    context: int | None = arg(
        "sequence length in tokens; by default the model's `context`, or else 512",
        default=None,
        minimum=2,
    )
    held_out: float | str = _held_out_arg(0.05, alternative="a file pattern")
    partition: Partition | None = _partition_arg()
    template: str | None = arg(
        "a Jinja file, a `tokenizer_config.json`, `plain` or `chatml`; by default, the "
        "model's chat template",
        default=None,
        allows_bare_name=True,
    )
    tokenizer: str | None = arg(
        "a Hugging Face `tokenizer.json`; by default, the model's", default=None
    )
    pack: bool = arg(
        "let conversations share a sequence, if the model can", default=True
    )
    fields: tuple[str, ...] = arg(
        "the field with the list of messages, or those of a question and its answer; "
        "any fields between these two are appended to the question",
        default=(),
        allows_bare_name=True,
    )
    variables: tuple[Variable, ...] = arg(
        "values for the template, which a record's `chat_template_kwargs` override",
        default=(),
        family="variable",
    )
    answers: str = arg(
        "learn every answer of a conversation, or only its last",
        default="all",
        choices=("all", "last"),
    )
    invalid: str = _invalid_arg(
        "conversation that is broken or that the template refuses"
    )
    long: str | None = arg(
        "divide a long conversation among several sequences, which is the default, or "
        "cut off its end however much that loses",
        default=None,
        choices=("divide", "cut"),
    )
    max_lost: float | None = _max_lost_arg("the data that may be cut or left out")
    split: str | None = arg(
        "hold out conversations by their content, which is the default, or by their "
        "position in the files",
        default=None,
        choices=("content", "position"),
    )
    max_evaluated: int = arg(
        "most conversations of a `held_out` fraction that are evaluated; the others "
        "are trained on only with `split = position`",
        default=2000,
        minimum=1,
    )


@record
class Arrays(Term):
    """Inputs and targets stored as NumPy arrays, with one example per row.

    Held-out data is refused if the loss ignores all of its targets.

    In the token arrays of `transformers`, `labels` are usually a copy of the inputs.
    Diamond detects that, and shifts them by one token. If the arrays have an
    `attention_mask`, it also moves any padding to the end of each sequence. A loss or a
    model of your own gets the arrays as they are.

    Example:
        >>> data = Arrays("train.npz", held_out="test.npz")
    """

    file: str = arg("a .npz file, or the .npy file of the inputs")
    batch: int = arg("global batch size", default=256, minimum=1)
    inputs: str = arg("name of the inputs in the .npz file", default="x")
    targets: str = arg(
        "name of the targets in the .npz file, or a .npy file", default="y"
    )
    held_out: float | str = _held_out_arg(0.1, alternative="a .npz file")
    partition: Partition | None = _partition_arg()
    classes: int | None = arg(
        "number of classes or tokens; by default, one more than the highest",
        default=None,
        minimum=1,
        maximum=2**24,
    )
    read_as: str | None = _read_as_arg("fp64 in a run of that precision, else fp32")


@record
class Table(Term):
    """Tabular data, such as CSV, Parquet, Excel, Stata, SPSS or SAS files.

    Arrow, JSON Lines, libsvm and OpenDocument files are read too.
    Files whose names begin with `_` or `.` are skipped, and text files may be
    compressed as `.gz`, `.bz2` or `.zst`. The case of column names does not matter.

    Without `inputs`, all unused columns that have a name are inputs. Classes that are
    non-negative integers stay as they are, and others are numbered in sorted order. The
    values of `weight` are divided by their mean.

    A file that is not Unicode is read as Windows-1252 unless chardet finds another
    code page clearly likelier, and then needs `encoding`. That includes the files of
    Stata 13 and older, which name no encoding. A time without a zone is UTC.

    Titles, blank rows and repeated headers are skipped, and a closing row that begins
    with `Total`, or with a word such as `Mean` below numbers, is refused.

    A new run refuses values that differ only in case, blanks or a final `.0`, such as
    `NORTH` and `north`, and a last row that has the sum or the means of the others.
    `allow` accepts them as they are. Without `inputs`, it also refuses a column such as
    `id` that numbers the rows.

    An empty cell and R's unquoted `NA` are missing, and among numbers so are `n/a`,
    `null` and the like. `missing_values` adds codes to every column, and a site's
    description has codes for single columns.

    A category may have 10,000 values, or any number for `clicks`, and a target may have
    100,000 classes.

    Of the several sheets of a workbook, the one with the most of the scheme's columns
    is read, unless you set `sheet`. A new run needs `sheet` for a hidden one, and reads
    hidden rows like any others. A cell counts as missing if it has an error or a
    formula without a saved result, and so do all but the first of merged cells.

    A column of Stata, SPSS or SAS may have value labels, such as "male" for the code 1.
    As a category or as the classes, it is read by its labels, so a site whose file
    lacks the labels gets other categories. As an input, it is read by its codes. Write
    labels in `among` and `order`, and either labels or codes in `event_class` and
    `missing_values`. `target_type = numbers` reads a target by its codes. SAS labels
    come from a `.sas7bcat` file of the same name, or `formats.sas7bcat`.

    If labels are themselves other numbers than their codes, as when R has written a
    factor of 0 and 1 with the codes 1 and 2, the column is always read by its labels.

    Codes that such a file declares as missing values are read as missing. A code that
    only has a label, such as 99 for "not examined", is a number until `missing_values`
    lists it.

    Dates that are displayed as a month, quarter or year stay numbers. An impossible
    date, such as the code 99999999, is an error only in a column that is used, and
    `missing_values` can list it. Stata's `float` has about 7 digits, so its 0.1 differs
    slightly from that of a CSV file, but counts as 0.1 in `where` and in `bands`.

    With `follow_up = [diagnosed, last_seen]`, the files need no column for the `target`
    or `exposure`, and one of that name is ignored. Times of day give fractions of a
    day, and a number such as 20240331 counts as a date. If either date is missing, so
    is the follow-up. A policy's `columns` must list the two dates. A site's description
    can set `follow_up` for that site alone, and convert the days with a `divisor`.

    CSV and other text files of more than 64 MiB in all are converted into a cache,
    which Parquet does not need. `diamondc cache` lists and clears the copies.

    Numbers are scaled in 64 bits, so adding a constant to a column changes nothing. A
    model that is fitted from summary statistics reads 64 bits whatever `read_as` says.

    A table with more than 128 MiB of values is streamed in blocks. The evaluation of a
    streamed table uses at most 100,000 held-out rows. The evaluation of any table uses
    only as many held-out rows as fit in 128 MiB once they are tokenized or one-hot
    encoded.

    The shuffle mixes blocks from across the table, so even sorted files give balanced
    batches. The last rows of an epoch are skipped if they do not fill a batch. With up
    to 8 hosts, each reads only its own blocks.

    `inputs = []` gives a model that is fitted from summary statistics no numeric
    inputs. Any other model treats it as if `inputs` were left out.

    `known` lets a run with `privacy` take nothing from single rows without noise.
    Unlike `where`, it keeps every row. A number beyond its `within` counts as the
    nearest end. A category gets the values of its `among` and one more, `other`, for
    all the rest. The target gets the classes of its `among`, and any other class is
    refused.

    A streamed table takes only the partition `files`, and needs 160 MiB of memory for
    each site that a process runs.

    A `key` joins the tables of several parties. Keys must be unique, and rows whose key
    is missing at any party are dropped. If that is most of every party's rows, a new
    run needs `allow = [few_keys]`. Each party needs an input column, and may have at
    most 128 MiB of fp32 values, since its table is held in memory.

    For a column of `text`, the imported model's tokenizer cuts each text to the
    `--length` that the model was imported with, or pads it with -1, and the run warns
    of cut and empty texts. If most are cut, it needs `allow = [cut_texts]` in `train`.
    A missing value is an empty text, and a policy's `columns` must include the column.

    Inputs and row weights are read as numbers. Categories and identifiers (`group`,
    `key`) are read as text, so `01` is not `1`. The target's classes are read as text
    if any is not a number or has a leading zero. If only some sites have such classes,
    set `target_type = names`, so that every site reads text.

    Example:
        >>> data = Table("visits.csv", target="outcome", group="patient_id")
    """

    # In the cache of a text file, a number with decimals usually takes 8 bytes, and any
    # other value up to 12 bytes more than its text. A file is converted again after
    # each change, and once more for `predict`, or for a later scheme that leaves out
    # such a column of numbers or reads it as names.

    # A sheet may span 100 million cells, counting the empty ones up to its last value.
    # A stray cell on a sheet that is not used does no harm, but it costs time and
    # memory, unless the file is `.xlsx` and you set `sheet`.

    files: str = arg("file pattern or directory, relative to the scheme")
    target: str | None = _column_arg("targets; `kmeans` and `components` have none")
    batch: int = arg("global batch size", default=256, minimum=1)
    inputs: tuple[str, ...] = arg(
        "input columns, with `*` as a wildcard; defaults to all otherwise unused "
        "columns",
        default=Unlisted(),
        allows_bare_name=True,
    )
    categories: tuple[str, ...] = arg(
        "additional input columns to one-hot encode, or for `clicks` to hash",
        default=(),
        allows_bare_name=True,
    )
    weight: str | None = _column_arg("per-example loss weights")
    scale: str = arg(
        "`standard` scales numeric columns to mean 0 and variance 1 on the training "
        "set, and `limits` maps the range of each in `known` or `where` to -1 .. 1",
        default="none",
        choices=("none", "standard", "limits"),
    )
    missing: str = arg(
        "reject missing values, impute the column's mean, or leave out their rows",
        default="refuse",
        choices=("refuse", "mean", "drop"),
    )
    held_out: float | str = _held_out_arg(0.1, alternative="a file pattern")
    group: str | None = _column_arg("group IDs; each group is held out as a unit")
    time: str | None = _column_arg("timestamps; the latest rows are held out")
    partition: Partition | None = _partition_arg()
    key: str | None = _column_arg(
        "example IDs, for joining the rows of several parties"
    )
    encoding: str | None = _detected_arg("encoding of text files that are not Unicode")
    separator: str | None = _detected_arg('character between values, or `"tab"`')
    header: int | None = _detected_arg(
        "line of the column names, or 0 to name the columns `c1`, `c2` and so on",
        minimum=0,
        maximum=900,
    )
    quotes: str | None = _detected_arg(
        "how a quotation mark is escaped inside quotes, or `none` for no quoting",
        choices=("double", "backslash", "none"),
    )
    decimal: str | None = _detected_arg("decimal mark", choices=("point", "comma"))
    dates: str | None = _detected_arg(
        "order of a date such as 03/04/2024", choices=("day_first", "month_first")
    )
    target_type: str | None = _detected_arg(
        "whether classes are numbers, or names that are numbered in sorted order",
        choices=("numbers", "names"),
    )
    missing_values: tuple[str, ...] = arg(
        "further texts that stand for a missing value", default=()
    )
    text: str | None = _column_arg("texts, the only input of an imported text model")
    event: str | None = _column_arg("whether the time in `target` ended in the event")
    event_class: str | float | bool | tuple[str | float | bool, ...] | None = arg(
        "the values of `event`, or else the value of `target`, that are the event",
        default=None,
        allows_bare_name=True,
    )
    offset: str | None = _column_arg("numbers that are added to a regression's score")
    exposure: str | None = _column_arg("times at risk, whose logarithm is an offset")
    where: tuple[Within | Among, ...] = arg(
        "conditions that a row must all meet", default=(), family="condition"
    )
    levels: tuple[Order, ...] = arg(
        "the order of categories and classes", default=(), family="order"
    )
    sheet: str | None = _detected_arg("the sheet of workbooks that have several")
    may_differ: tuple[str, ...] = arg(
        "columns whose labels or scale really differ between the sites' files",
        default=(),
        allows_bare_name=True,
    )
    fold: tuple[Within | Among, ...] = arg(
        "values of categories that all count as `other`", default=(), family="condition"
    )
    follow_up: tuple[str, ...] | None = arg(
        "two columns of dates; the days between them are the `exposure`, or else the "
        "`target`",
        default=None,
        allows_bare_name=True,
        length=2,
    )
    known: tuple[Within | Among, ...] = arg(
        "ranges of inputs, and values of categories and classes, that are stated in "
        "advance and not learned from the rows",
        default=(),
        family="condition",
    )
    read_as: str | None = _read_as_arg("fp64 if they are scaled or trained in it")
    allow: tuple[str, ...] = arg(
        "likely mistakes that are none: values that look `alike` but differ, a last "
        "row that is no `summary_row`, or parties with `few_keys` in common",
        default=(),
        choices=("alike", "summary_row", "few_keys"),
    )


@record
class Flip(Term):
    """Flips each image horizontally with probability 0.5."""


@record
class Crop(Term):
    """Random crop: shifts each image by up to `pad` pixels, padding with black."""

    pad: int = arg("padding in pixels", default=4, minimum=1, maximum=1024)


Augmentation = Flip | Crop


@record
class Images(Term):
    """An image classification dataset with one subdirectory per class.

    The images may differ in size, and have any format that Pillow reads, with 8 or 16
    bits. They are rotated upright, laid over white if they are transparent, resized,
    and passed to the model as RGB values from 0 to 1. Only a file's first frame is
    used.

    A corrupt image stops the run. Files without an image's extension are skipped, and
    so are images outside the classes' directories. The data is refused if these are
    more than `max_lost`, not counting text files and those beside an image of the same
    name. Photos in HEIC have to be converted.

    `augment` transforms only the training images, in the same way after a restart.

    Example:
        >>> data = Images("pets", size=(64, 64), augment=(Flip(), Crop(pad=4)))
    """

    files: str = arg("root directory, relative to the scheme")
    batch: int = arg("global batch size", default=256, minimum=1)
    size: tuple[int, ...] = arg(
        "height and width that images are resized to, in pixels; an imported model "
        "has its own",
        default=(32, 32),
        length=2,
        minimum=1,
        maximum=4096,
    )
    augment: tuple[Augmentation, ...] = arg(
        "training-time augmentations", default=(), family="augmentation"
    )
    held_out: float | str = _held_out_arg(0.1, alternative="a directory")
    partition: Partition | None = _partition_arg()
    max_lost: float | None = _max_lost_arg("the images that may be skipped")


Data = Digits | Text | Arrays | Table | Images | Chats | PluginData


def get_max_lost(source: Chats | Images | Text) -> float:
    """Returns the share of a source's data that may be lost."""
    return MAX_LOST if source.max_lost is None else source.max_lost


def get_variables(source: Data | None) -> dict[str, Any]:
    """Returns the values that a data source gives to the chat template, by name."""
    variables = source.variables if isinstance(source, Chats) else ()
    values = {variable.name: variable.value for variable in variables}
    # A scheme's numbers are floats, but a template must write 1024 without a `.0`.
    whole = {k: int(x) for k, x in values.items() if type(x) is float and x % 1 == 0}
    return values | whole


def is_built_in_template(name: str, root: Path) -> bool:
    """Returns whether the `template` of `chats` names no file below `root`."""
    # A scheme that has a file called `chatml` must keep its meaning.
    return name == "plain" or (name == "chatml" and not (root / name).is_file())


def get_path_arguments(source: Data | None) -> dict[str, str | float | None]:
    """Returns the arguments of a data source that can name files.

    The key of a term in a list is its path, such as `sources.0.files`.
    """
    match source:
        case Text():
            paths: dict[str, Any] = {
                "files": source.files,
                "tokenizer": source.tokenizer,
            }
            for name in ("sources", "held_out"):
                if isinstance(terms := getattr(source, name), tuple):
                    paths |= {f"{name}.{i}.files": x.files for i, x in enumerate(terms)}
                else:
                    paths[name] = terms
            return paths
        case Chats():
            names = ["files", "held_out", "tokenizer"]
            names += ["template"] * (source.template != "plain")
            return {name: getattr(source, name) for name in names}
        case Table() | Images():
            return {"files": source.files, "held_out": source.held_out}
        # `targets` is a second file next to a .npy file, but a key within a .npz file.
        case Arrays() if PurePath(source.file).suffix == ".npy":
            return {"file": source.file, "targets": source.targets}
        case Arrays():
            return {"file": source.file, "held_out": source.held_out}
    return {}
