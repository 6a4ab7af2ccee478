"""Properties of optax's optimizers that decide what they can be combined with."""

_NORMS = "its step depends on norms of whole tensors"
_ALL = "its step depends on sums over all parameters"
_SHAPES = "its state depends on the shapes of tensors"

# Optimizers that are not elementwise, with the reason. A device with a shard of a
# tensor would compute a different update.
NOT_ELEMENTWISE: dict[str, str] = {
    "adafactor": _SHAPES,
    "dadapt_adamw": _ALL,
    "dog": _ALL,
    "dowg": _ALL,
    "fromage": _NORMS,
    "galore": _SHAPES,
    "lamb": _NORMS,
    "lars": _NORMS,
    "muon": _SHAPES,
    "noisy_sgd": "its noise depends on the layout of values",
    "novograd": _NORMS,
    "prodigy": _ALL,
    "sm3": _SHAPES,
}

# Optimizers that keep no running mean of gradients, and have no argument for one.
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
