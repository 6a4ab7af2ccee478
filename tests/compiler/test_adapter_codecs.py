"""Every codec follows the reference engine, with frozen weights between adapters."""

from dataclasses import replace

import pytest

from diamond.dsl.legality.rules import iter_findings
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import AllReduce, Gossip, Local, ParameterServer, Replicas
from diamond.runtime.assembly.session import open_session
from tests.helpers import products
from tests.helpers.islands import fp64 as fp64
from tests.helpers.lockstep import train_in_lockstep
from tests.helpers.schemes import write_corpus

# A tiny `eps` would magnify the rounding in gradients that are zero.
BASE, _ = load_text("""
    model transformer { layers = 1; width = 16; heads = 4; context = 12; expansion = 2 }
    data text { files = "*.jsonl"; tokenizer = "tokenizer.json"; batch = 6 }
    train {
      optimizer = adam(lr = 0.01, eps = 0.001); steps = 7; precision = fp64
      adapt = lora(rank = 2)
    }
    mesh { site = 3 }
    replicas over site { }
""")


def iter_cases():
    blocks = (
        Replicas("site", centralization=AllReduce()),
        Replicas("site", centralization=Gossip()),
        # A server that runs the optimizer takes no adapters.
        Replicas("site", centralization=ParameterServer(2), consistency=Local(every=2)),
    )
    for block in blocks:
        for index, codec in enumerate(products.CODECS):
            scheme = replace(BASE, replicas=(replace(block, compression=codec),))
            if not any(found.severity == "error" for found in iter_findings(scheme)):
                names = type(block.centralization).__name__, type(codec).__name__
                yield pytest.param(scheme, id="-".join((*names, str(index))))


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("scheme", list(iter_cases()))
def test_a_codec_follows_the_reference_under_lora(scheme, tmp_path):
    write_corpus(tmp_path)
    session = open_session(scheme, tmp_path)
    train_in_lockstep(session.scheme, session.program, session.data.batch_at)
