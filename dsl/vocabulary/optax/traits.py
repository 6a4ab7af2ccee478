"""Properties of optax's optimizers that restrict how training can be distributed.

The legality rules consult these hand-written tables, keyed by optimizer name, to catch
bad combinations without importing optax. For example, a parameter server runs the
optimizer on flat shards, which is only correct if the update is elementwise.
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

_NEEDS_LOSS = "its update needs the loss's value or function, not the gradient alone"
_WRAPS = "it wraps another optimizer"
_OTHER_PARAMETERS = "it is evaluated at other parameters than those it trains"
_PER_EXAMPLE = "it needs the gradient of each example"
_NO_OPTIMIZER = "it is a part of an optimizer, not one"
_SEQUENCE = "it takes a list or a table of values"

# The functions of optax that a scheme cannot name, and why.
LEFT_OUT = {
    "lbfgs": _NEEDS_LOSS,
    "polyak_sgd": _NEEDS_LOSS,
    "momo": _NEEDS_LOSS,
    "momo_adam": _NEEDS_LOSS,
    "sophia": _NEEDS_LOSS,
    "reduce_on_plateau": _NEEDS_LOSS,
    "lookahead": _WRAPS,
    "mechanize": _WRAPS,
    "sam": _WRAPS,
    "schedule_free": _WRAPS,
    "split_real_and_imaginary": _WRAPS,
    "schedule_free_adamw": _OTHER_PARAMETERS,
    "schedule_free_sgd": _OTHER_PARAMETERS,
    "dpsgd": _PER_EXAMPLE,
    "differentially_private_aggregate": _PER_EXAMPLE,
    "hutchinson_estimator_diag_hessian": _NO_OPTIMIZER,
    "normalize": _NO_OPTIMIZER,
    "schedule_free_eval_params": _NO_OPTIMIZER,
    "join_schedules": _SEQUENCE,
    "piecewise_constant_schedule": _SEQUENCE,
    "piecewise_interpolate_schedule": _SEQUENCE,
    "sgdr_schedule": _SEQUENCE,
}
# Those among them that an optimizer of the user's own can be built from.
USABLE_FROM_PYTHON = frozenset(
    name
    for name, reason in LEFT_OUT.items()
    if reason in (_WRAPS, _OTHER_PARAMETERS, _SEQUENCE)
)

# Optax keeps an optimizer's moments under these names in its state.
MOMENT_FIELDS = {"mu": "first", "trace": "first", "nu": "second"}


def find_moment(path: str) -> str | None:
    """Returns the moment that an array of an optimizer's state belongs to, if any.

    Example:
        >>> find_moment("0/nu/encoder/mu/kernel"), find_moment("0/count")
        ('second', None)
    """
    return next((MOMENT_FIELDS[x] for x in path.split("/") if x in MOMENT_FIELDS), None)
