"""Draws the bits of each cut and direction for the random schemes."""

import dataclasses
import random

from diamond.dsl.vocabulary import Pipeline, Rotated


def draw_cut_bits(pipeline: Pipeline, num_stages: int) -> Pipeline:
    """Gives most pipelines with `rotated` lists of bits, bits by token or `predict`."""
    codec = pipeline.compression
    if not isinstance(codec, Rotated):
        return pipeline
    # With a generator of its own, this does not affect the scheme's other draws.
    rng = random.Random(f"{pipeline.schedule} {pipeline.microbatches} {codec.bits}")

    def draw(choices):
        if pipeline.schedule == "interleaved" or rng.random() < 0.3:
            return rng.choice(choices)
        return tuple(rng.choices(choices, k=num_stages - 1))

    gradient_bits = draw((0.7, 2.5, 4.0)) if rng.random() < 0.7 else None
    codec = dataclasses.replace(
        codec,
        bits=draw((3, 4, 8)),
        gradient_bits=gradient_bits,
        predict=rng.choice((None, True)),
    )
    return dataclasses.replace(pipeline, compression=codec)
