"""Generates a small, sharded pretraining corpus for `diamondc new --template shards`.

The corpus has two sources, which ask different things of a model. A story chooses its
hero and its object at random and mentions both again, so the model must look back at
the text. The facts are the same in every document, so the model must remember them.
"""

import gzip
import json
import random
from collections.abc import Iterable

from diamond.runtime.base.system.extras import explain_missing_extra

DOCUMENTS_PER_FILE = 1000
SEPARATOR = "<eos>"
# This is an upper limit. The corpus has so few words that each becomes one token.
MAX_VOCABULARY = 1024

HEROES = {"Mia": "she", "Ada": "she", "Zoe": "she", "Tom": "he", "Ben": "he"}
TIMES = ("One morning", "One evening", "On Monday", "After school", "Last winter")
PLACES = ("garden", "market", "harbour", "library", "station", "kitchen")
COLOURS = ("red", "blue", "green", "yellow", "black")
THINGS = ("key", "ball", "book", "hat", "coin", "kite")
ENDINGS = ("took the {} home", "gave the {} to a friend", "hid the {} in a box")
# Each animal has a habitat, a food and a way to move.
ANIMALS = {
    "otter": ("river", "fish", "swims"),
    "camel": ("desert", "thorns", "walks"),
    "owl": ("forest", "mice", "flies"),
    "rabbit": ("meadow", "clover", "hops"),
    "whale": ("ocean", "krill", "swims"),
    "goat": ("mountains", "grass", "climbs"),
    "frog": ("pond", "insects", "hops"),
    "monkey": ("jungle", "fruit", "climbs"),
}


def make_shards() -> dict[str, bytes]:
    """Returns the shards, the held-out files and the tokenizer, by their paths."""
    rng = random.Random(0)
    files, corpus = {}, []
    sources = ("stories", _write_story, 4), ("facts", _write_facts, 2)
    for source, write, num_shards in sources:
        # The documents are all different, so that no held-out one is also trained on.
        distinct: dict[str, None] = {}
        while len(distinct) < (num_shards + 0.1) * DOCUMENTS_PER_FILE:
            distinct[write(rng)] = None
        documents = rng.sample(list(distinct), len(distinct))
        for index in range(num_shards):
            shard = [documents.pop() for _ in range(DOCUMENTS_PER_FILE)]
            files[f"shards/{source}-{index}.jsonl.gz"] = _compress(shard)
            corpus += shard
        files[f"held_out/{source}.jsonl.gz"] = _compress(documents)
    return files | {"tokenizer.json": _learn_tokenizer(corpus)}


def _write_story(rng: random.Random) -> str:
    hero, thing = rng.choice(list(HEROES)), rng.choice(THINGS)
    return (
        f"{rng.choice(TIMES)}, {hero} went to the {rng.choice(PLACES)}. "
        f"There {HEROES[hero]} found a {rng.choice(COLOURS)} {thing}. "
        f"{hero} {rng.choice(ENDINGS).format(thing)}."
    )


def _write_facts(rng: random.Random) -> str:
    sentences = []
    for animal in rng.sample(list(ANIMALS), 3):
        habitat, food, moves = ANIMALS[animal]
        facts = f"lives in the {habitat}", f"eats {food}", moves
        sentences.append(f"The {animal} {' and '.join(rng.sample(facts, 2))}.")
    return " ".join(sentences)


def _compress(documents: Iterable[str]) -> bytes:
    lines = "".join(json.dumps({"text": text}) + "\n" for text in documents)
    # Without a time in its header, a shard has the same bytes whenever it is written.
    return gzip.compress(lines.encode(), mtime=0)


def _learn_tokenizer(documents: Iterable[str]) -> bytes:
    """Returns a byte-level BPE like GPT-2's, which can encode any other text too."""
    with explain_missing_extra("data", "this template requires tokenizers"):
        from tokenizers import ByteLevelBPETokenizer
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        documents, MAX_VOCABULARY, show_progress=False, special_tokens=[SEPARATOR]
    )
    return str(tokenizer.to_str()).encode()
