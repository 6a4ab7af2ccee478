"""Defines `ReadOptions`: what a reader of data must know of the rest of the run.

A reader takes two arguments. The first has the settings of its own kind of data, such
as the files and the batch size. The second has these options, which are the same for
all kinds.
"""

from dataclasses import dataclass
from pathlib import Path

from diamond.dsl.vocabulary.losses import CrossEntropy, Loss
from diamond.dsl.vocabulary.models import Model
from diamond.dsl.vocabulary.partition import Partition
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.data.dataset import Framing, LogFn, no_log
from diamond.runtime.core.data.remote import ALL_LOCAL, Remote
from diamond.runtime.core.data.rules import CURRENT, Rules


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """How data is to be read. Every reader takes these after its data's settings.

    Attributes:
        root: The directory that must contain all data files. Converted files are cached
            in it too.
        seed: Decides the order of the examples, but not which of them are held out.
        steps: The length of the run, of which a phase of a mixture may be a share.
        log: Receives notes for the user, such as of a slow conversion.
        model: The scheme's model, whose context length may set the length of the
            examples that are cut from a text.
        loss: The training loss, which decides whether targets are classes.
        pretrained: The pretrained model's directory, whose tokenizer `data chats` may
            use.
        partition: How the examples are spread over sites, if they are.
        is_private: Whether the run has differential privacy. Readers then refuse data
            in which a single example could decide how all the others are read, since no
            noise would hide that.
        rules: How a resumed run departs from a new one.
        framing: How an imported model needs its images resized and cropped. It replaces
            the `size` in the settings of images.
        head_labels: The names that an imported model's own head has for its outputs.
            Classes of images are numbered like them.
        lacks_weights: Whether zeros take the place of the weights in the directory of
            a pretrained transformer, for a session that is never trained.
        may_lack_shards: Whether that directory may lack files of weights, for a machine
            that loads only some of the parameters.
        has_persons: Whether the training examples of a table are the persons that its
            `group` names, since differential privacy protects those (`persons.py`).
        is_masked: Whether the sites add up their statistics under masks, so that only
            the totals over all sites become known.
        remote: The files of tokens in `root` that have stayed in a bucket.
        num_drawn: If the data is divided among clients, how many a round draws.
        precision: That of the run. Only under `fp64` may batches have 64-bit floats.
    """

    root: Path = Path()
    seed: int = 0
    log: LogFn = no_log
    model: Model | None = None
    loss: Loss = CrossEntropy()  # noqa: RUF009 (Terms are frozen.)
    pretrained: str | None = None
    partition: Partition | None = None
    is_private: bool = False
    rules: Rules = CURRENT
    framing: Framing | None = None
    lacks_weights: bool = False
    steps: int = Train().steps
    head_labels: tuple[str, ...] = ()
    has_persons: bool = False
    is_masked: bool = False
    may_lack_shards: bool = False
    remote: Remote = ALL_LOCAL
    num_drawn: int | None = None
    precision: str = Train().precision
