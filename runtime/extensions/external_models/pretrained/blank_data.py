"""Makes dummy data to estimate costs when only a model's `config.json` is available.

Without the tokenizer, no text can be read. Estimates of time and memory need only the
shapes of a batch, however, and those follow from the scheme.
"""

import numpy as np

from diamond.dsl.vocabulary import Chats, Scheme, Text, Transformer
from diamond.dsl.vocabulary.phases import DataLength
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.core.data.options import ReadOptions


def make_blank_data(scheme: Scheme, options: ReadOptions) -> ArrayDataset | None:
    """Returns rows of zeros, or None if the scheme's own data has to be opened."""
    model, data, train = scheme.model, scheme.data, scheme.train
    if not isinstance(model, Transformer) or not isinstance(data, Chats | Text):
        return None
    own = f"{train.pretrained}/tokenizer.json"
    tokenizer = data.tokenizer or (own if isinstance(data, Chats) else None)
    # Each of these depends on how many examples there are.
    counts = isinstance(train.steps, DataLength) or train.privacy or data.partition
    if tokenizer != own or (options.root / own).exists() or counts:
        return None
    warning = f"`{own}` is missing, so the data is not read, and one batch is taken to "
    options.log(as_warning(f"{warning}be held out"))
    rows = np.arange(data.batch)
    zeros = np.broadcast_to(np.int32(0), (data.batch, data.context or model.context))
    # A separator selects the attention that keeps the documents of a row apart.
    is_packed = data.pack if isinstance(data, Chats) else data.separator
    return ArrayDataset(
        {"x": zeros, "y": zeros},
        train_rows=rows,
        held_out_rows=rows,
        batch_size=data.batch,
        seed=0,
        num_classes=model.vocabulary,
        fingerprint=Fingerprint({}),
        separator=-1 if is_packed and model.positions != "learned" else None,
    )
