"""The on-disk names of state fields that have been renamed in the code.

A checkpoint keys each array by its pytree path, which includes NamedTuple field names.
`leaves.name_leaves` translates the fields listed here, so that existing runs still
resume. Add a row whenever a field of the training state is renamed.

The table is keyed by class, so it never affects a user's parameter or an optax state
that happens to have the same name.
"""

from diamond.compiler.exchange.centralization.gossip import GossipState
from diamond.compiler.exchange.centralization.parameter_server import ServerState
from diamond.compiler.exchange.compression.dgc import DgcState
from diamond.compiler.exchange.compression.gradiveq import Basis, GradiveqState
from diamond.compiler.exchange.compression.onebit import OneBitState
from diamond.compiler.exchange.compression.powersgd import PowerSgdState
from diamond.compiler.exchange.compression.randomk import RandomKState
from diamond.compiler.exchange.compression.ternary import TernaryState
from diamond.compiler.exchange.compression.topk import TopKState
from diamond.compiler.exchange.consistency.elastic import ElasticState
from diamond.compiler.exchange.consistency.streaming import StreamingState
from diamond.compiler.exchange.payloads.compressed_mean import FeedbackState
from diamond.compiler.exchange.payloads.uncompressed import DenseMomentum
from diamond.compiler.parallelism.zero_compressed import ZeroCodecState
from diamond.runtime.core.reference.compression import dgc, gradiveq, powersgd, topk
from diamond.runtime.core.reference.consistency import elastic, local
from diamond.runtime.core.reference.state import ReferenceState

# class -> {name in the code: name on disk}
SAVED_FIELD_NAMES: dict[type, dict[str, str]] = {
    # States of compiled programs.
    Basis: {"mean_row": "middle"},
    DenseMomentum: {"momentum": "dense", "inner_state": "coded"},
    DgcState: {"residual": "waiting"},
    ElasticState: {"is_stale": "is_left"},
    FeedbackState: {
        "residual": "worker",
        "chunk_residual": "server",
        "num_rounds": "uses",
    },
    GossipState: {"num_rounds": "uses", "push_sum": "push"},
    GradiveqState: {"residual": "lost"},
    OneBitState: {"residual": "lost"},
    PowerSgdState: {"right_factors": "right", "residual": "lost"},
    RandomKState: {"residual": "lost", "num_rounds": "uses"},
    ServerState: {"residuals": "worker", "num_rounds": "uses"},
    StreamingState: {"pending_mean": "moved", "snapshot": "sent"},
    TernaryState: {"num_rounds": "uses"},
    TopKState: {"residual": "lost"},
    ZeroCodecState: {"residuals": "worker", "num_rounds": "uses"},
    # States of the NumPy reference engine.
    ReferenceState: {"zero_residuals": "scattered"},
    dgc.DgcState: {"residual": "total"},
    elastic.ElasticState: {"is_stale": "is_old"},
    gradiveq.GradiveqState: {"center": "mean", "residual": "error"},
    local.LocalState: {"pending_mean": "sent", "snapshot": "left"},
    powersgd.PowerSgdState: {"residual": "error"},
    topk.LeafResidual: {"residual": "error"},
}
