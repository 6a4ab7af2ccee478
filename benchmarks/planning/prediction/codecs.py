"""Times what a member computes for each codec, in the unit of `cost/codecs.py`.

python -m benchmarks.planning.prediction.codecs
"""

import argparse

import jax.numpy as jnp
import numpy as np

from benchmarks.step_time.codec_speed import MemberShare
from benchmarks.thin_links.frontier import footing
from diamond.compiler.exchange.contract import AdamBetas, Compressor, ExchangeContext
from diamond.compiler.exchange.registry import make_compressor, make_mixer
from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.plan import TensorSpec
from diamond.dsl.emit import parse_term
from diamond.dsl.vocabulary import AllReduce, NoCompression
from diamond.runtime.assembly.estimates import probes

SHAPES = ((256, 112), (112, 336), (112, 112), (112, 448), (448, 112)) * 2
# Each codec is timed among these numbers of members.
CODECS = {
    "cast": (2, 4),
    "int8": (2, 4),
    "int4": (2, 4),
    "qsgd": (2, 4),
    "sign": (2, 4),
    "ternary": (4,),
    "onebit(start = 0)": (4,),
    "topk(density = 1 %)": (2, 8),
    "topk(density = 5 %)": (2, 8),
    "dgc(warmup = 0)": (4,),
    "randomk": (4,),
    "powersgd(rank = 1, start = 0)": (4,),
    "powersgd(rank = 8, start = 0)": (4,),
    "gradiveq": (4,),
    "tile_topk(density = 1.5625 %, bits = 1)": (2, 8),
    "tile_topk(density = 6.25 %, bits = 2)": (2, 8),
    "tile_topk(density = 1.5625 %, transform = dct)": (2,),
}
ROBUST_MEANS = {"trimmed": (4, 8, 32), "clipped": (4, 8, 32)}


def make_robust_mean(reduce: str, context: ExchangeContext) -> Compressor:
    """Returns a robust mean that takes its wire with each call, as a codec does."""

    def mean(values, state, wire, pattern):
        wired = context._replace(wire=wire)
        mixer = make_mixer(AllReduce(reduce), NoCompression(), wired)
        return mixer.mean(values, state, pattern)

    return Compressor(lambda values: (), mean, (), "gather", "")


def main() -> None:
    """Prints a line for each codec and number of members."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    footing.take(0)
    rng = np.random.default_rng(0)
    values = [jnp.asarray(rng.standard_normal(shape, np.float32)) for shape in SHAPES]
    tensors = tuple(TensorSpec(f"w{i}", s, "float32") for i, s in enumerate(SHAPES))
    timed_terms = CODECS | ROBUST_MEANS
    cases = [(text, size) for text, sizes in timed_terms.items() for size in sizes]
    shares = []
    for text, size in cases:
        wire = MessageRecorder().wire("host", size)
        context = ExchangeContext(wire, tensors, adam=AdamBetas(0.9, 0.999))
        if text in ROBUST_MEANS:
            compressor = make_robust_mean(text, context)
        else:
            compressor = make_compressor(parse_term("compression", text), context)
        shares.append(MemberShare(compressor, context, values))
    timed = [probes.prepare_coding(), *shares]
    runs = [probes.time_probes(timed)[0] for _ in range(2)]
    unit, *seconds = np.mean(runs, axis=0)
    print(f"the unit is {unit / probes.CODED_VALUES * 1e9:.2f} ns a value")
    unit *= sum(tensor.elements for tensor in tensors) / probes.CODED_VALUES
    for (text, size), each in zip(cases, seconds, strict=True):
        print(f"{text} among {size}: {each / unit:.2f}")


if __name__ == "__main__":
    main()
