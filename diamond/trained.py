"""The Python interface to the model of a run: its weights, predictions and text."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from flax import nnx
from numpy.typing import ArrayLike, NDArray

from diamond.runtime.inference.export import export_weights
from diamond.runtime.inference.predict import predict_examples
from diamond.runtime.inference.sample import sample_text


def export(
    out: str | Path, to: str | Path, *, adapter: bool = False, dtype: str | None = None
) -> int:
    """Writes the weights of a run to a file, as `diamondc export` does.

    They are the best ones where `keep` of the scheme keeps these, and else the newest.
    Start another training from them with `pretrained` of `train`.

    Args:
        out: The run folder.
        to: A .safetensors file; or a folder for Hugging Face's `transformers`, where
            the model is a `transformer`.
        adapter: Whether to write what `adapt` has trained alone; a folder is then for
            the library `peft`.
        dtype: `fp32`, `bf16` or `fp16`, to round the weights to. By default they keep
            the type of the run's parameters, whatever `pretrained` had.

    Returns:
        The step of the weights.

    Raises:
        diamond.runtime.failures.Failure: If the folder holds no run, or the file cannot
            be written.

    Example:
        >>> import tempfile, diamond
        >>> scheme = diamond.Scheme(
        ...     "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=2)
        ... )
        >>> out = tempfile.mkdtemp()
        >>> _ = diamond.run(scheme, out + "/run")
        >>> diamond.export(out + "/run", out + "/weights.safetensors")
        2
    """
    return export_weights(Path(out), Path(to), adapter=adapter, dtype=dtype)


def predict(
    out: str | Path,
    inputs: str | Path | Sequence[str | Path] | ArrayLike,
    *,
    model: nnx.Module | Callable[[nnx.Rngs], nnx.Module] | None = None,
) -> dict[str, NDArray[Any]]:
    """Returns what the model of a run predicts, as `diamondc predict` does.

    Args:
        out: The run folder.
        inputs: New examples: a folder of images, a list of their paths or a table, as
            the run was trained on, which get the preprocessing of the training; or an
            array, or its .npy or .npz file. Pixels are uint8, or from 0 to 1.
        model: Your own model, where the run was trained with one.

    Returns:
        Arrays with the examples as their first dim: `classes` and `probabilities`, or
        `predictions` where the model predicts numbers or had a loss of your own. Where
        classes have names, `names` has those of the columns of `probabilities`; of
        images, `files` has the paths.

    Raises:
        diamond.runtime.failures.Failure: If the folder holds no run, or the examples do
            not fit it.

    Example:
        >>> import tempfile, diamond, numpy
        >>> scheme = diamond.Scheme(
        ...     "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=2)
        ... )
        >>> out = tempfile.mkdtemp() + "/run"
        >>> _ = diamond.run(scheme, out)
        >>> diamond.predict(out, numpy.zeros((5, 8, 8, 1)))["classes"].shape
        (5,)
    """
    return predict_examples(Path(out), inputs, model)


def sample(
    out: str | Path,
    prompt: str = "\n",
    tokens: int = 200,
    *,
    temperature: float = 1.0,
    seed: int = 0,
) -> str:
    """Returns a prompt, and how the transformer of a run goes on from it.

    Args:
        out: The run folder, of a `transformer` that was trained on `text`.
        prompt: The text before.
        tokens: Tokens to draw: bytes, or those of the data's `tokenizer`.
        temperature: Divisor of the logits; with 0 the most likely token is taken.
        seed: Seed of the draws.

    Raises:
        diamond.runtime.failures.Failure: If the folder holds no such run.

    Example:
        >>> import tempfile, diamond
        >>> model = diamond.Transformer(layers=1, width=8, heads=2, context=8)
        >>> scheme = diamond.Scheme(
        ...     "tiny", model, diamond.Text(batch=2), diamond.Train(steps=1)
        ... )
        >>> out = tempfile.mkdtemp() + "/run"
        >>> _ = diamond.run(scheme, out)
        >>> diamond.sample(out, "def ", tokens=4)[:4]
        'def '
    """
    parts = sample_text(
        Path(out),
        prompt,
        tokens,
        temperature=temperature,
        seed=seed,
    )
    return "".join(parts)
