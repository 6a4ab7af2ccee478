"""Trains a tokenizer on the default text, for the trials with a real vocabulary."""

from pathlib import Path

import tokenizers

from benchmarks.thin_links.stage_contest.trials import TOKENIZER
from diamond.runtime.base.storage.files import write_atomic
from diamond.runtime.core.data.corpus.default_text import read_standard_library

VOCAB_SIZE = 8192
CACHE = Path.home() / ".cache" / "diamond-stage-contest"


def prepare_tokenizer() -> Path:
    """Returns the folder with the tokenizer, which is trained once for all trials."""
    if (CACHE / TOKENIZER).exists():
        return CACHE
    splitter = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    tokenizer.pre_tokenizer = splitter
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=VOCAB_SIZE, initial_alphabet=splitter.alphabet(), show_progress=False
    )
    text = read_standard_library().tobytes().decode(errors="replace")
    tokenizer.train_from_iterator(text.split("\n\n\n"), trainer)
    CACHE.mkdir(parents=True, exist_ok=True)
    write_atomic(CACHE, TOKENIZER, tokenizer.to_str().encode())
    return CACHE
