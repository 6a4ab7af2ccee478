"""Decorators that make a user's models, data and algorithms usable in schemes.

    @diamond.model
    def unet(depth: int = 4, *, rngs: nnx.Rngs) -> nnx.Module: ...

A scheme (a `.diamond` training configuration) can then contain
`model unet { depth = 5 }`, and its arguments are checked against the function's type
hints. Registration is global and lasts until the process exits.
"""

from collections.abc import Callable
from typing import Any

from diamond.dsl.emit import parse_term
from diamond.dsl.signatures import read_signature
from diamond.dsl.vocabulary.base.constraints import find_name_violation
from diamond.dsl.vocabulary.centralization import TOPOLOGIES
from diamond.dsl.vocabulary.models import Clicks
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, find_signature
from diamond.dsl.vocabulary.plugins import (
    PluginCodec,
    PluginData,
    PluginLoss,
    PluginModel,
    PluginRule,
    PluginSums,
    PluginTerm,
    PluginTopology,
    make_signature,
    make_term,
)
from diamond.dsl.vocabulary.registry import FAMILIES, TermEntry, find_term
from diamond.dsl.vocabulary.sums import SumsModel


def model[Function: Callable[..., Any]](function: Function) -> Function:
    """Registers a model under the lowercased name of `function`.

    Args:
        function: An nnx module class, or a function that returns a module. It must
            accept `rngs`. Or a function that returns `diamond.sums(...)`, and accepts
            `columns` instead. The other parameters become settings of the block.

    Returns:
        `function`, unchanged.

    Raises:
        ValueError: If the name is invalid or belongs to a built-in model, or if a
            required parameter has a type that a scheme cannot express.

    Example:
        >>> import diamond
        >>> from flax import nnx
        >>> @diamond.model
        ... def affine(outputs: int = 1, *, rngs: nnx.Rngs) -> nnx.Module:
        ...     return nnx.Linear(2, outputs, rngs=rngs)
        >>> diamond.loads("model affine { outputs = 3 }").model
        Affine(outputs=3)
    """
    names = read_signature(function).parameters
    is_sums = "columns" in names and "rngs" not in names
    return _register_term(function, PluginSums if is_sums else PluginModel, "model")


def loss[Function: Callable[..., Any]](function: Function) -> Function:
    """Registers a loss under the lowercased name of `function`, and returns `function`.

    Args:
        function: A function `(model, batch, ...) -> loss`. The first two parameters
            must have these names. The others become arguments in the scheme.

    Raises:
        ValueError: Under the same conditions as `model`.

    Example:
        >>> import diamond
        >>> @diamond.loss
        ... def power(model, batch, exponent: float = 2.0):
        ...     return abs(model(batch["x"]) - batch["y"]).mean() ** exponent
        >>> diamond.loads("train { loss = power(exponent = 2.5) }").train.loss
        Power(exponent=2.5)
    """
    return _register_term(function, PluginLoss, "loss")


def data[Function: Callable[..., Any]](function: Function) -> Function:
    """Registers a data source under the lowercased name of `function`.

    With a `partition`, the `batch` that the function passes to `diamond.dataset` is
    that of all sites together, and each site needs at least that many examples.

    Args:
        function: A function that returns a `diamond.dataset`, or a loader with state
            that yields batches. Its parameters become settings of the `data` block.

    Raises:
        ValueError: Under the same conditions as `model`.

    Example:
        >>> import diamond, numpy as np
        >>> @diamond.data
        ... def noise(batch: int = 32):
        ...     return diamond.dataset({"x": np.zeros((99, 2))}, batch=batch)
        >>> diamond.loads("data noise { batch = 8 }").data
        Noise(batch=8, partition=None)
    """
    return _register_term(function, PluginData, "data")


def optimizer[Function: Callable[..., Any]](function: Function) -> Function:
    """Registers a function that returns an optax transformation, as `model` does.

    Its parameter `lr` or `learning_rate` receives a number or a schedule.

    If the scheme gives the function path patterns as `mask`, it gets them as a function
    that computes the mask. Real numbers that `vary` chooses arrive as traced JAX
    scalars, so that one compiled program serves all values. That fails if your function
    branches on such a number, or stores it as `optax.inject_hyperparams` does. A sweep
    then compiles each trial separately, and a population refuses the optimizer.

    Example:
        >>> import diamond, optax
        >>> @diamond.optimizer
        ... def tame(lr, bound: float = 1.0):
        ...     return optax.chain(optax.clip(bound), optax.sgd(lr))
    """
    name = function.__name__.lower()
    if violation := find_name_violation(name):
        raise ValueError(f"the name of an optimizer {violation}")
    if (existing := find_signature(name)) and not existing.function:
        raise ValueError(f"`{name}` is a built-in optimizer or schedule: rename yours")
    others = (row for row in OPTIMIZERS if row is not existing)
    OPTIMIZERS[:] = [*others, make_signature(name, function)]
    return function


def codec[Function: Callable[..., Any]](function: Function) -> Function:
    """Registers a codec, for `compression` in `replicas`, `zero` and `pipeline`.

    Diamond cuts the values into blocks, pads them with zeros, and adds error feedback
    and the collectives. The shapes and types of the payload give the bytes it sends.

    Args:
        function: Returns two pure JAX functions. `encode(blocks, key)` maps
            `[n, block]` values and a random key to the payload, which is a tree of
            arrays with n rows. With a third parameter `counts`, it also gets the number
            of real values before each block's padding, as `[n, 1]`. `decode(payload)`
            maps any of those rows back to blocks.
            The parameters of `function` become settings. Every codec has `block` (256),
            `feedback` (true) and `exclude`, and may declare them with other defaults.

    Raises:
        ValueError: Under the same conditions as `model`.

    Example:
        >>> import diamond
        >>> @diamond.codec
        ... def half(block: int = 1):
        ...     return lambda blocks, key: blocks.astype("float16"), lambda sent: sent
        >>> diamond.Half(feedback=False)
        Half(block=1, feedback=False, exclude=())
    """
    return _register_term(function, PluginCodec, "compression", "pipeline_compression")


def rule[Function: Callable[..., Any]](function: Function) -> Function:
    """Registers a consistency rule under the lowercased name of `function`.

    Replicas train by themselves. Every `every` steps, they exchange messages through
    the scheme's codec and centralization. All rules have the settings `every`, `delay`
    and `batch_statistics`, and `function` may declare them with defaults.

    Args:
        function: Its parameters become settings, except for `replicas`, which gets
            their number. It returns two pure functions of one replica:
            `init(params) -> state` and
            `exchange(params, state, key, peers) -> params, state`, which may add a dict
            of numbers to log. `peers` has `index`, `count`, `round`, `client`, `share`,
            `mean(tree)`, `gather(tree)` and `decoded(tree)`.
            For a `delay`, two functions replace
            `exchange`: `send(params, state, key) -> message, state` and
            `receive(params, mean, state, key) -> params, state`. A last function,
            `correct(gradients, params, state) -> gradients`, may follow. It runs at
            every step, and may add a new state. `params` is a nested dict of the
            trained arrays. A state and a message are any trees of arrays, the latter of
            the parameters' type. All replicas get the same random key in a round.

    Raises:
        ValueError: Under the same conditions as `model`.

    Example:
        >>> import diamond, optax
        >>> @diamond.rule
        ... def pull(every: int = 10, rate: float = 0.5):
        ...     def exchange(params, state, key, peers):
        ...         mean = peers.mean(params)
        ...         return optax.incremental_update(mean, params, rate), state
        ...
        ...     return lambda params: (), exchange
    """
    return _register_term(function, PluginRule, "consistency")


def topology[Function: Callable[..., Any]](function: Function) -> Function:
    """Registers a graph for `gossip(topology = ...)`, under the function's name.

    Args:
        function: Its parameters become settings, except for `replicas`, which gets
            their number. It returns the mixing matrix, as a NumPy array or as lists.
            Row i has the weights with which replica i averages, and a weight of zero
            sends nothing. Each column must sum to 1, and without `push_sum` each row.

    Raises:
        ValueError: Under the same conditions as `model`.

    Example:
        >>> import diamond, numpy as np
        >>> @diamond.topology
        ... def cycle(replicas, weight: float = 0.5):
        ...     own = np.eye(replicas)
        ...     return (1 - weight) * own + weight * np.roll(own, 1, axis=0)
        >>> diamond.Gossip(diamond.Cycle(weight=0.25)).topology
        Cycle(weight=0.25)
    """
    if (name := function.__name__.lower()) in TOPOLOGIES:
        raise ValueError(f"`{name}` is the name of a built-in topology: choose another")
    return _register_term(function, PluginTopology, "topology")


def _register_term[Function: Callable[..., Any]](
    function: Function, base: type[PluginTerm], *families: str
) -> Function:
    """Adds a term derived from `function` to `families`, and returns `function`."""
    name = function.__name__.lower()
    noun = families[0]
    violation = find_name_violation(name)
    if violation is not None:
        raise ValueError(f"the name of a {noun} {violation}")
    # Plugins had names such as `linear` and `clicks` before built-in models did.
    replaceable = PluginTerm | SumsModel | Clicks
    for family in families:
        existing = find_term(name, family)
        if existing is not None and not issubclass(existing.term, replaceable):
            raise ValueError(
                f"`{name}` is the name of a built-in {noun}: choose another"
            )
    new_entry = TermEntry(name, make_term(function, base))
    # Replace an earlier plugin of the same name, so that notebook cells can be rerun.
    for family in families:
        other_entries = (entry for entry in FAMILIES[family] if entry.name != name)
        FAMILIES[family] = (*other_entries, new_entry)
    parse_term.cache_clear()
    return function
