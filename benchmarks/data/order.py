"""What the order in blocks costs in held-out loss, on a corpus that is sorted by topic.

Run it with `python -m benchmarks.data.order`. The blocks and lanes have their real
sizes, so the corpus must be large enough for each lane to read several blocks. To train
on that in seconds, the text is synthetic, and the model is a table of bigrams.
"""

import numpy as np

from diamond.runtime.core.data.corpus.order import Mixture
from diamond.runtime.core.data.corpus.stream import Stream

NUM_TOKENS, CONTEXT, BATCH = 2**28, 1024, 64
VOCABULARY, NUM_CHOICES, TOPIC_WORDS = 256, 16, 32
NUM_STEPS = NUM_TOKENS // (CONTEXT * BATCH)
RATE = 0.05
SEEDS = range(3)


def make_topics(rng: np.random.Generator, count: int) -> np.ndarray:
    """Returns the words that may follow each word, half of them the topic's own."""
    shape = VOCABULARY, NUM_CHOICES // 2
    common = rng.integers(VOCABULARY, size=shape)
    words = rng.integers(VOCABULARY, size=(count, TOPIC_WORDS))
    return np.uint8([np.hstack([common, rng.choice(own, shape)]) for own in words])


def write_windows(
    rng: np.random.Generator, topics: np.ndarray, count: int
) -> np.ndarray:
    """Returns windows of text, sorted by their topic."""
    first_rows = np.arange(count) * len(topics) // count * VOCABULARY
    tokens = rng.integers(NUM_CHOICES, size=(CONTEXT + 1, count), dtype=np.uint8)
    for i in range(CONTEXT):
        tokens[i + 1] = topics.take(
            (first_rows + tokens[i]) * NUM_CHOICES + tokens[i + 1]
        )
    return np.ascontiguousarray(tokens.T)


def count_pairs(windows: np.ndarray) -> np.ndarray:
    """Returns the share of each pair of consecutive words."""
    pairs = windows[:, :-1].astype(np.uint16) * VOCABULARY + windows[:, 1:]
    counts = np.bincount(pairs.ravel(), minlength=VOCABULARY**2).astype(np.float32)
    return counts.reshape(VOCABULARY, -1) / pairs.size


def softmax(logits: np.ndarray) -> np.ndarray:
    """Returns the probabilities of each row."""
    weights = np.exp(logits)
    return weights / weights.sum(1, keepdims=True)


def train(text: np.ndarray, held_out: np.ndarray, batches: np.ndarray) -> float:
    """Returns the held-out loss after Adam, whose rate falls linearly to a tenth."""
    logits, mean, square = np.zeros((3, VOCABULARY, VOCABULARY), np.float32)
    for step, rows in enumerate(batches, 1):
        pairs = count_pairs(text[rows])
        gradient = softmax(logits) * pairs.sum(1, keepdims=True) - pairs
        mean += 0.1 * (gradient - mean)
        square += 0.001 * (gradient**2 - square)
        rate = RATE * (1 - 0.9 * step / NUM_STEPS)
        rate *= (1 - 0.999**step) ** 0.5 / (1 - 0.9**step)
        logits -= rate * mean / (np.sqrt(square) + 1e-8)
    return float(-(count_pairs(held_out) * np.log(softmax(logits))).sum())


def list_batches(seed: int) -> np.ndarray:
    """Returns the windows of each step of one epoch, in Diamond's order."""
    stream = Stream("", NUM_TOKENS + 1, CONTEXT, seed)
    order = Mixture([stream], [1.0], BATCH, seed)
    return np.array([order.find_windows(x)[1] for x in range(NUM_STEPS)]) // CONTEXT


def main() -> None:
    """Prints the losses of each order, and their mean's excess over a full shuffle."""
    rows = np.arange(NUM_STEPS * BATCH)
    orders = {
        "full shuffle": [
            np.random.default_rng(x).permutation(rows).reshape(-1, BATCH) for x in SEEDS
        ],
        "blocks": [list_batches(x) for x in SEEDS],
        "no shuffle": [rows.reshape(-1, BATCH)],
    }
    for num_topics in (20, 500):
        rng = np.random.default_rng(0)
        topics = make_topics(rng, num_topics)
        text = write_windows(rng, topics, NUM_STEPS * BATCH)
        held_out = write_windows(rng, topics, 4000)
        losses = {k: [train(text, held_out, x) for x in v] for k, v in orders.items()}
        for name, own in losses.items():
            excess = np.mean(own) / np.mean(losses["full shuffle"]) - 1
            print(f"{num_topics} topics, {name}: {np.round(own, 4)}, {excess:+.2%}")


if __name__ == "__main__":
    main()
