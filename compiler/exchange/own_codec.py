"""Turns the two functions of a user's `@diamond.codec` into a `Codec`.

The user's `encode` maps `[n, block]` values to a *payload*, which is any tree of arrays
with a row for each block, and `decode` maps it back. This module checks their shapes
and types whenever they are traced, and flattens the payload into vectors of the types
that collectives carry. Padding, feedback and routes are then those of `int8`.

An `encode` with a parameter `counts` is told how many values of each block are real. As
under `sign`, its padding then decodes to zero whatever `decode` makes of it.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from diamond.compiler.exchange.contract import Codec, Payload
from diamond.compiler.exchange.user_errors import describe_failure, locate_function
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.plugins import PluginCodec

# The payload's layout is traced for this many blocks. It is a prime that is unlikely to
# be the size of any other dim.
NUM_TRIAL_BLOCKS = 11


def make_own_codec(term: PluginCodec) -> Codec:
    """Calls the user's function with the term's settings, and returns its codec.

    Raises:
        ValueError: If the user's code fails, or returns a wrong shape, type or tree.
            The codec's own functions raise it too.
    """
    encode_blocks, decode_blocks = _call_factory(term)

    def make_payload(
        blocks: jax.Array, key: jax.Array, counts: jax.Array | None = None
    ) -> Payload:
        function = encode_blocks
        if _takes_counts(function):
            if counts is None:
                counts = jnp.full(len(blocks), term.block, jnp.int32)
            function = functools.partial(function, counts=counts[:, None])
        payload = _call(term, "encode", function, blocks=blocks, key=key)
        _check_payload(term, payload, blocks)
        return jax.tree.map(jnp.asarray, payload)

    @functools.cache
    def trace(dtype: DTypeLike) -> tuple[Any, Payload]:
        """Returns the jaxpr of `encode`, and the shapes of its payload."""
        blocks = jax.ShapeDtypeStruct((NUM_TRIAL_BLOCKS, term.block), dtype)
        key = jax.eval_shape(_make_jax_key, None)
        return jax.make_jaxpr(make_payload, return_shape=True)(blocks, key)

    def clear_padding(blocks: jax.Array, counts: jax.Array | None) -> jax.Array:
        if counts is None:
            return blocks
        return jnp.where(jnp.arange(term.block) < counts[:, None], blocks, 0)

    def encode(
        vector: jax.Array, key: jax.Array | None, counts: jax.Array | None = None
    ) -> list[jax.Array]:
        blocks = vector.reshape(-1, term.block).astype(_widen(vector.dtype))
        payload = make_payload(
            clear_padding(blocks, counts), _make_jax_key(key), counts
        )
        _, layout = trace(blocks.dtype)
        if _describe_rows(payload) != _describe_rows(layout):
            raise make_codec_error(
                term,
                f"`encode` returns {_describe(layout)} for {NUM_TRIAL_BLOCKS} blocks "
                f"and {_describe(payload)} for {len(blocks)}, but only the first dims "
                "may depend on the number of blocks",
            )
        return [_to_wire(array) for array in jax.tree.leaves(payload)]

    def decode(
        vectors: list[jax.Array], dtype: DTypeLike, counts: jax.Array | None = None
    ) -> jax.Array:
        _, layout = trace(_widen(dtype))
        shapes, treedef = jax.tree.flatten(layout)
        arrays = [_from_wire(x, like) for x, like in zip(vectors, shapes, strict=True)]
        payload = jax.tree.unflatten(treedef, arrays)
        blocks = _call(term, "decode", decode_blocks, payload=payload)
        _check_decoded(term, blocks, num_blocks=len(arrays[0]))
        # Other values in the padding would return to `encode` through the residual.
        return clear_padding(jnp.asarray(blocks, dtype), counts).reshape(-1)

    def with_counts(counts: jax.Array) -> Codec:
        return codec._replace(
            encode=functools.partial(encode, counts=counts),
            decode=functools.partial(decode, counts=counts),
        )

    traced, _ = trace(jnp.dtype(jnp.float32))
    _, key = traced.jaxpr.invars
    codec = Codec(
        encode=encode,
        decode=decode,
        block=term.block,
        equation=f"C(v) = decode(encode(v)) of the plugin, in blocks of {term.block}",
        feedback=term.feedback,
        is_random=any(x is key for each in traced.jaxpr.eqns for x in each.invars),
        with_counts=with_counts if _takes_counts(encode_blocks) else None,
    )
    return codec


def is_told_of_padding(term: PluginCodec) -> bool:
    """Returns whether a codec's `encode` asks for the number of real values."""
    encode_blocks, _ = _call_factory(term)
    return _takes_counts(encode_blocks)


def _takes_counts(encode: Callable[..., Any]) -> bool:
    return "counts" in inspect.signature(encode).parameters


def make_codec_error(term: PluginCodec, problem: str) -> ValueError:
    """Returns an error that names the user's function and where it is defined."""
    place = locate_function(term.function)
    return ValueError(f"in the codec `{format_term(term)}`{place}, {problem}")


def _call_factory(term: PluginCodec) -> tuple[Callable[..., Any], Callable[..., Any]]:
    # A pipeline builds its codec inside a trace, where a codebook must stay concrete.
    with jax.ensure_compile_time_eval():
        functions = term.function(**term.arguments())
    match functions:
        case (encode, decode) if callable(encode) and callable(decode):
            return encode, decode
    problem = f"the function returns {_describe(functions)}"
    raise make_codec_error(term, f"{problem}: end it with `return encode, decode`")


def _call(
    term: PluginCodec, name: str, function: Callable[..., Any], **arguments: Any
) -> Any:
    """Passes the arguments by position, and says what they were if that fails."""
    try:
        return function(*arguments.values())
    except Exception as error:
        reason = describe_failure(error)
        given = _describe(next(iter(arguments.values())))
        problem = f"`{name}({', '.join(arguments)})` fails on {given}: {reason}"
        raise make_codec_error(term, problem) from error


def _check_payload(term: PluginCodec, payload: Payload, blocks: jax.Array) -> None:
    leaves = jax.tree.leaves(payload)
    has_rows = all(_is_array(x) and x.shape[:1] == blocks.shape[:1] for x in leaves)
    if not (leaves and has_rows):
        expected = f"arrays with a row for each block, so a first dim of {len(blocks)}"
    elif not all(x.size for x in leaves):
        expected = "no empty array"
    elif any(jnp.issubdtype(x.dtype, jax.dtypes.prng_key) for x in leaves):
        expected = "numbers: send `jax.random.key_data` of a key"
    elif any(jnp.iscomplexobj(x) for x in leaves):
        expected = "real numbers: send the real and the imaginary part"
    elif any(jax.dtypes.itemsize_bits(x.dtype) < 8 for x in leaves):
        expected = "types of whole bytes: pack narrower codes into `uint8`"
    else:
        return
    found = f"`encode` returns {_describe(payload)} for {_describe(blocks)}"
    raise make_codec_error(term, f"{found}; expected {expected}")


def _check_decoded(term: PluginCodec, blocks: Any, num_blocks: int) -> None:
    is_float = _is_array(blocks) and jnp.issubdtype(blocks.dtype, jnp.floating)
    if not is_float or blocks.shape != (num_blocks, term.block):
        raise make_codec_error(
            term,
            f"`decode` returns {_describe(blocks)}; expected floating-point values in "
            f"the shape of the blocks, [{num_blocks}, {term.block}]",
        )


def _to_wire(array: jax.Array) -> jax.Array:
    """Returns a vector with the same bytes, in a type that collectives carry."""
    size = array.dtype.itemsize
    if array.dtype == bool:
        array = array.astype(jnp.uint8)
    elif jnp.issubdtype(array.dtype, jnp.integer) and size == 8:
        array = jax.lax.bitcast_convert_type(array, jnp.uint32)
    elif jnp.issubdtype(array.dtype, jnp.floating) and size < 4:
        # XLA may widen narrow floats for a collective. It may also skip a rounding that
        # the sender undoes at once, which would hide its error from the feedback.
        array = jax.lax.bitcast_convert_type(array, jnp.dtype(f"uint{8 * size}"))
        array = jax.lax.optimization_barrier(array)
    return array.reshape(-1)


def _from_wire(vector: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
    """Inverts `_to_wire`, for any number of rows."""
    return vector.view(like.dtype).reshape(-1, *like.shape[1:])


def _make_jax_key(word: jax.Array | None) -> jax.Array:
    return jax.random.key(0 if word is None else word, impl="threefry2x32")


def _widen(dtype: DTypeLike) -> np.dtype[Any]:
    return np.dtype(np.float64 if dtype == jnp.float64 else np.float32)


def _is_array(value: object) -> bool:
    return isinstance(value, jax.Array | np.ndarray | jax.ShapeDtypeStruct)


def _describe_rows(payload: Payload) -> Any:
    return jax.tree.map(lambda x: f"{x.dtype}{x.shape[1:]}", payload)


def _describe(tree: Any) -> str:
    """Returns a tree as text, with the types and shapes in place of the values.

    Example:
        >>> _describe({"codes": np.zeros((3, 8), np.int8), "size": 8})
        '{codes: int8[3, 8], size: int}'
    """

    def describe_leaf(x: Any) -> str:
        return f"{x.dtype}{list(x.shape)}" if _is_array(x) else type(x).__name__

    return str(jax.tree.map(describe_leaf, tree)).replace("'", "")
