"""Properties of optax's optimizers that restrict how training can be distributed.

The legality rules consult these hand-written tables, keyed by optimizer name, to catch
bad combinations without importing optax. For example, ZeRO runs the optimizer on
parameter shards, which is only correct if the update is elementwise.
"""

_USES_TENSOR_NORMS = "its step depends on norms of whole tensors"
_USES_GLOBAL_SUMS = "its step depends on sums over all parameters"
_USES_TENSOR_SHAPES = "its state depends on the shapes of tensors"

# Optimizers that would compute a different update on a shard than on the full tensor,
# with the reason to quote in the error message.
NOT_ELEMENTWISE: dict[str, str] = {
    "adafactor": _USES_TENSOR_SHAPES,
    "dadapt_adamw": _USES_GLOBAL_SUMS,
    "dog": _USES_GLOBAL_SUMS,
    "dowg": _USES_GLOBAL_SUMS,
    "fromage": _USES_TENSOR_NORMS,
    "galore": _USES_TENSOR_SHAPES,
    "lamb": _USES_TENSOR_NORMS,
    "lars": _USES_TENSOR_NORMS,
    "muon": "its step depends on whole matrices",
    "noisy_sgd": "its noise depends on the layout of values",
    "novograd": _USES_TENSOR_NORMS,
    "prodigy": _USES_GLOBAL_SUMS,
    "sm3": _USES_TENSOR_SHAPES,
}

# Those among them that Diamond implements for the shards of a parallelism strategy. A
# parameter server's shards are flat, and stay out of reach.
JOINS_SHARDS = frozenset({"muon"})

# Those that cannot update one layer without the others, with the reason.
JOINS_LAYERS = {n: x for n, x in NOT_ELEMENTWISE.items() if x == _USES_GLOBAL_SUMS}

# Optimizers that never keep a running mean of gradients, whatever their arguments. They
# are safe with deep gradient compression, which applies momentum itself.
WITHOUT_MOMENTUM = frozenset(
    {
        "adadelta",
        "adagrad",
        "cocob",
        "dog",
        "dowg",
        "fromage",
        "noisy_sgd",
        "optimistic_gradient_descent",
        "rprop",
        "sign_sgd",
    }
)
