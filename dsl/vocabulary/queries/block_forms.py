"""The top-level blocks that a `.diamond` file may have, such as `train` and `mesh`.

The grammar accepts any header and any statement in any block. `BLOCKS` narrows that
down for the checker, for `--set` overrides and for the language reference.
"""

from typing import Literal

from diamond.dsl.records import record
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.scheme import Replicas
from diamond.dsl.vocabulary.site_data import SiteData
from diamond.dsl.vocabulary.training import Distill, Train


@record
class BlockForm:
    """The expected syntax of a top-level block.

    Attributes:
        word: The block's opening word.
        header: The rest of the header: a term (`model mlp {`), an axis
            (`replicas over site {`) or nothing (`mesh {`).
        body: The type of statement that the block contains.
        doc: Summary for the language reference.
        example: A complete block, shown in diagnostics and the language reference.
        term: The dataclass that declares the block's settings. None if the header
            selects the class or the block has no settings.
    """

    word: str
    header: Literal["term", "axis", "nothing"]
    body: Literal["settings", "axes", "links", "strategies", "domains"]
    doc: str
    example: str
    term: type | None = None


BLOCKS = (
    BlockForm(
        "model",
        header="term",
        body="settings",
        doc="the model",
        example="model mlp { width = 256 }",
    ),
    BlockForm(
        "data",
        header="term",
        body="settings",
        doc="the training data",
        example="data digits { batch = 256 }",
    ),
    BlockForm(
        "train",
        header="nothing",
        body="settings",
        doc="training settings, such as the optimizer",
        example="train { optimizer = adamw(lr = 1e-3); steps = 1000 }",
        term=Train,
    ),
    BlockForm(
        "hardware",
        header="nothing",
        body="links",
        doc="the network links of the axes, the devices and their price, and how often "
        "hosts are lost",
        example="hardware { link site = 1 Gbit/s, 30 ms }",
        term=Hardware,
    ),
    BlockForm(
        "mesh",
        header="nothing",
        body="axes",
        doc="the axes of the device mesh, from the slowest links to the fastest",
        example="mesh { site = 2; host = 4 }",
    ),
    BlockForm(
        "parallelism",
        header="nothing",
        body="strategies",
        doc="how one model is sharded over axes",
        example="parallelism { zero(stage = 3) over host }",
    ),
    BlockForm(
        "replicas",
        header="axis",
        body="settings",
        doc="replicas of the model over an axis, and how they are synchronized",
        example="replicas over site { consistency = local(every = 50) }",
        term=Replicas,
    ),
    BlockForm(
        "distill",
        header="nothing",
        body="settings",
        doc="one model that is trained on the predictions of an ensemble",
        example="distill { model = mlp(width = 32); steps = 500 }",
        term=Distill,
    ),
    BlockForm(
        "policy",
        header="nothing",
        body="settings",
        doc="limits on the data a site sends; usually a separate file for `--policy`",
        example="policy { every = 50; compression = [int8, int4]; bytes = 1 GB }",
        term=Policy,
    ),
    BlockForm(
        "vary",
        header="nothing",
        body="domains",
        doc="the settings that a sweep or a population may change, by their paths",
        example="vary { train.optimizer.lr = 1e-4 .. 1e-1 log; train.clip = [1, 5] }",
    ),
)
BLOCK_NAMES = tuple(form.word for form in BLOCKS)
SITE_BLOCK = BlockForm(
    "site",
    header="nothing",
    body="settings",
    doc="a site's description of its table, alone in a file for `--site-data`",
    example='site { files = "ours.csv"; columns = [column(name = age, own = Alter)] }',
    term=SiteData,
)


def find_block_form(word: str) -> BlockForm | None:
    """Returns the form of the block that starts with `word`, or None.

    Example:
        >>> find_block_form("mesh").body
        'axes'
    """
    return next((form for form in BLOCKS if form.word == word), None)
