"""Makes and reads the datasets of text that tests use."""

from diamond.runtime.core.data.corpus.dataset import TextDataset
from diamond.runtime.core.data.corpus.order import Mixture
from diamond.runtime.core.data.corpus.sequence import TokenSequence
from diamond.runtime.core.data.corpus.stream import Stream


def make_text(tokens, context, batch_size, vocab_size, separator):
    """Returns a dataset that both trains and evaluates on an array of tokens."""
    texts = {"": TokenSequence([tokens])}
    order = Mixture([Stream("", len(tokens), context, 0)], [1.0], batch_size, 0)
    fields = context, batch_size, 0, {}, vocab_size, separator
    return TextDataset(texts, texts, order, *fields)


def list_tokens(data):
    """Returns all the tokens that a dataset trains on."""
    return [x for text in data.sources.values() for x in text.to_array().tolist()]
