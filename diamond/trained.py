"""The Python API for using a trained model: `export`, `predict` and the like.

Each function takes the run directory that `diamond.run` wrote, which contains the
checkpoints and the scheme (the training configuration), and most mirror the `diamondc`
subcommand of the same name.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from flax import nnx

from diamond.compiler.backend.compat import suspend_user_mesh
from diamond.runtime.assembly.run_storage import open_to_read
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.devices import keep_precision
from diamond.runtime.inference.export import export_weights
from diamond.runtime.inference.predict import predict_examples
from diamond.runtime.inference.sample import answer_messages, sample_text
from diamond.runtime.inference.sums import MAIN_TABLE, read_findings
from diamond.runtime.inference.trained_run import read_run


@keep_precision()
@suspend_user_mesh()
def export(
    out: str | Path,
    to: str | Path,
    *,
    adapter: bool = False,
    dtype: str | None = None,
    merge_into: str | None = None,
    member: int | None = None,
) -> int:
    """Exports the weights of a run.

    Uses the best checkpoint if the scheme sets `train.keep`, and the latest otherwise.
    Pass the result as `train.pretrained` to initialize another run.

    In a directory for `transformers`, the data's `separator` is added to the tokens
    that end a generation, and `max_position_embeddings` grows to `context`. If your
    tokenizer gives tokens other IDs than the base's, none of the base's files are
    carried over, not even its chat template, and `run` warns.

    The directory of an imported model has the files and the tensors of its download.

    If a file to be replaced is a symbolic link, as in the cache of Hugging Face, the
    export replaces the link and leaves the file that it points to alone.

    Args:
        out: The run directory.
        to: A `.safetensors` file. For a `transformer` or an imported model, this may
            instead be a directory, in the format of `transformers` or timm. A `.csv`
            file gets the table of a model such as a regression.
        adapter: Export only the LoRA weights trained by `train.adapt`. A directory is
            then written in the `peft` format. A `.gguf` file is for llama.cpp, and gets
            a Modelfile for Ollama beside it.
        dtype: `"fp32"`, `"bf16"` or `"fp16"`. Defaults to the dtype of the run's
            trained parameters, regardless of how frozen ones are held. What an
            imported model copies from its download keeps its type by default.
        merge_into: `"rounded"` adds the adapters to the base as the run has held it,
            which gives the run's loss. `"original"` adds them to the pretrained files,
            so that the fine-tuning survives if the export is quantized again. That is
            the default if the run has quantized those files.
        member: The number of a replica whose own model to export, in place of the
            replicas' mean. In an ensemble or a population, that of a model.

    Returns:
        The training step of the exported weights.

    Raises:
        diamond.runtime.failures.Failure: If `out` contains no run, or `to` cannot be
            written, is the run's `train.pretrained`, or is not an earlier export.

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
    to, out = to_local_path(to), open_to_read(out)
    return export_weights(
        out, to, adapter=adapter, dtype=dtype, merge_into=merge_into, member=member
    )


@keep_precision()
@suspend_user_mesh()
def predict(
    out: str | Path,
    inputs: Any,
    *,
    model: nnx.Module | Callable[[nnx.Rngs], nnx.Module] | None = None,
    ids: str | Sequence[str] = (),
    forward: Callable[[Any, Any], Any] | None = None,
    member: int | None = None,
) -> dict[str, Any]:
    """Applies a run's trained model to new examples.

    Categories that training never saw and skipped files are reported on stderr.

    Args:
        out: The run directory.
        inputs: Examples in the format the run was trained on: an image directory, a
            list of image paths or a table file, preprocessed as in training. An array
            or a `.npy` or `.npz` file also works. Pixels must be uint8 or in `[0, 1]`.
            For a user-defined model: arrays or a dataset as `diamond.dataset` took
            them, with or without targets. They are padded as in training, and passed to
            the model as the loss passed them, or else by the names of its arguments.
        model: The user-defined model, if the run was trained with one.
        ids: Columns of a table to return as text, each under its own name.
        forward: A function `(model, batch) -> outputs` to apply instead of the model.
        member: The number of a replica whose own model to apply, in place of the
            replicas' mean. In an ensemble or a population, that of a model.

    Returns:
        A dict of arrays with one row per example: `classes` and `probabilities` for a
        classifier, or `predictions` for regression or a user-defined loss, in the
        structure that the model returns. For images, `files` holds the paths. If the
        classes are named, `names` labels the columns of `probabilities`. The members of
        an ensemble are averaged.

    Raises:
        diamond.runtime.failures.Failure: If `out` contains no run, or the examples do
            not match the model.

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
    for element in inputs if isinstance(inputs, list | tuple) else [inputs]:
        if isinstance(element, str | Path):
            to_local_path(element)  # Refuses a URL before the model is restored.
    return predict_examples(
        open_to_read(out),
        inputs,
        model,
        ids=[ids] if isinstance(ids, str) else ids,
        log=lambda text: print(text, file=sys.stderr),
        forward=forward,
        member=member,
    )


def tabulate(out: str | Path, table: str | None = None) -> list[dict[str, Any]]:
    """Returns the table of a model that is fitted from summary statistics.

    Args:
        out: The run directory.
        table: The name of another table, such as `"covariance"`, `"fit"` or `"flow"`.

    Returns:
        A record for each row, as under `table` in the JSON of `diamondc run`.

    Raises:
        diamond.runtime.failures.Failure: If `out` contains no such run.

    Example:
        >>> import diamond
        >>> diamond.tabulate("runs/study")[1]  # doctest: +SKIP
        {'column': 'age', 'coefficient': 0.52, 'standard_error': 0.08}
    """
    findings = read_findings(read_run(open_to_read(out)))
    return findings.select(table) if table else findings.tables.get(MAIN_TABLE, [])


@keep_precision()
@suspend_user_mesh()
def sample(
    out: str | Path,
    prompt: str | Sequence[Mapping[str, str]] = "\n",
    tokens: int | None = None,
    *,
    temperature: float | None = None,
    seed: int = 0,
    top_p: float | None = None,
    chat: bool = False,
    adapter: bool = True,
    top_k: int | None = None,
) -> str:
    """Generates text with a run's language model, or has it answer in a chat.

    If this machine serves the run to the stages of a pipeline, those compute the text.

    In a chat, `temperature`, `top_p` and `top_k` default to what the model's
    `generation_config.json` asks, or else to 0.8, 0.9 and 40. For a plain text, the
    temperature defaults to 1, and the other two to no limit.

    Without `pretrained` weights, the model attends to at most `context` tokens, as in
    training.

    A prompt begins with the tokens that its tokenizer puts first, such as `<bos>`, if
    the documents of the run's training did.

    Args:
        out: The run directory of a `transformer` or an imported language model.
        prompt: The text to continue. It may also be a conversation to answer, as a list
            of messages like `{"role": "user", "content": "Hi"}`.
        tokens: The most tokens to generate, by default 200, or 2,048 in a chat. Tokens
            are bytes unless the data has a `tokenizer`.
        temperature: Softmax temperature. 0 selects greedy decoding.
        seed: Random seed for sampling.
        top_p: Draws among the fewest tokens that have this probability together.
        chat: Whether a text as `prompt` is a user's message, to be answered.
        adapter: If false, LoRA's adapters are left out, for a comparison.
        top_k: Draws among this many of the likeliest tokens. 0 means all.

    Returns:
        The prompt followed by the generated text, or in a chat only the answer.

    Raises:
        diamond.runtime.failures.Failure: If `out` contains no such run.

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
    out = open_to_read(out)
    if chat and isinstance(prompt, str):
        prompt = [{"role": "user", "content": prompt}]
    options: dict[str, Any] = {
        "uses_adapters": adapter,
        "temperature": temperature,
        "seed": seed,
        "top_p": top_p,
        "top_k": top_k,
    }
    if not isinstance(prompt, str):
        return answer_messages(out, prompt, tokens, **options)
    return "".join(sample_text(out, prompt, tokens, **options))
