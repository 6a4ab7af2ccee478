"""Writes the weights of a run to a file, without its data and devices."""

import json
from pathlib import Path

import ml_dtypes
import numpy as np

from diamond.dsl.vocabulary.data import Text
from diamond.dsl.vocabulary.hugging_face import CONFIG
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.failures import InvalidSchemeError, SetupError, format_reason
from diamond.runtime.inference.trained_run import TrainedRun, read_run
from diamond.runtime.models.adapters import is_adapter_param, merge_adapters
from diamond.runtime.weights.hugging_face import (
    parse_without_code,
    write_adapter,
    write_folder,
)
from diamond.runtime.weights.pretrained_files import (
    GENERATION_CONFIG,
    TOKENIZER_CONFIG,
    decode_files,
)
from diamond.runtime.weights.safetensors import SUFFIX, Tensors, write_tensors
from diamond.runtime.weights.start import TOKENIZER

DTYPES = {"fp32": np.float32, "bf16": ml_dtypes.bfloat16, "fp16": np.float16}


def export_weights(
    folder: Path, to: Path, *, adapter: bool = False, dtype: str | None = None
) -> int:
    """Writes the weights of a run to a file; returns the step they are of.

    They are those of `read_run`. Each is named by its path in the model, such as
    `layers.0.kernel`. Batch statistics are among them. Adapters are added to the
    parameters that they stand beside.

    Args:
        folder: The run folder.
        to: A .safetensors file; or a folder for `transformers`, where the model is a
            `transformer`. They are replaced if they exist.
        adapter: Whether to write the adapters alone.
        dtype: One of `DTYPES`; None for the type of the run's parameters.

    Raises:
        SetupError: If the folder holds no run, or the file cannot be written.
        InvalidSchemeError: If `transformers` has no such model, or a weight is too
            large for `dtype`.
        ValueError: If there is no such `dtype`.
    """
    if dtype is not None and dtype not in DTYPES:
        raise ValueError(f"`dtype` must be one of {', '.join(DTYPES)}, not {dtype!r}")
    run = read_run(folder)
    scheme, tensors = run.scheme, run.tensors
    term = scheme.train.adapt
    if term is None and adapter:
        raise SetupError(f"`{scheme.name}` has no `adapt`, and so no adapter")
    if term is not None and not adapter:
        tensors = merge_adapters(tensors, term)
    if dtype is not None:  # after the merge, to round once
        tensors = _cast_tensors(tensors, dtype)
    try:
        if adapter and isinstance(scheme.model, Transformer) and not to.suffix:
            write_adapter(scheme, tensors, to)
        elif to.suffix == SUFFIX:
            if adapter:
                names = filter(is_adapter_param, tensors)
                tensors = {name: tensors[name] for name in names}
            write_tensors(to, tensors, {"scheme": scheme.name, "step": str(run.step)})
        elif to.suffix:
            raise SetupError(f"{to} is neither a {SUFFIX} file nor a folder")
        elif isinstance(scheme.model, Transformer) and not _has_experts(scheme):
            others = _list_other_files(run)
            write_folder(scheme.model, tensors, to, others.pop(CONFIG, None))
            for name, data in others.items():
                (to / name).write_bytes(data)
        else:
            raise InvalidSchemeError(
                "only a `transformer` without experts can be written as a folder for "
                f"transformers: write a {SUFFIX} file"
            )
    except ValueError as error:
        raise InvalidSchemeError(
            f"`{scheme.name}` cannot be written: {error}"
        ) from error
    except OSError as error:
        raise SetupError(f"{to} cannot be written: {format_reason(error)}") from error
    return run.step


def _cast_tensors(tensors: Tensors, dtype: str) -> Tensors:
    try:
        with np.errstate(over="raise"):
            return {name: x.astype(DTYPES[dtype]) for name, x in tensors.items()}
    except FloatingPointError as error:
        raise InvalidSchemeError(
            f"a weight is too large for {dtype}: take bf16, or the type of the run"
        ) from error


def _has_experts(scheme: Scheme) -> bool:
    return any(isinstance(each.strategy, Expert) for each in scheme.parallelism)


def _list_other_files(run: TrainedRun) -> dict[str, bytes]:
    """Returns what `transformers` loads beside the weights, by the names of files.

    It is what the folder had that the run began from; without one it is the tokenizer
    of the training.
    """
    data = run.scheme.data
    tokenizer = data.tokenizer if isinstance(data, Text) else None
    if tokenizer is None and not run.has_preprocessing:
        return {}
    inputs, files = run.read_preprocessing(), {}
    originals = decode_files(inputs.get("pretrained", {}))
    if isinstance(data, Text) and tokenizer is not None:
        settings = {"tokenizer_class": "PreTrainedTokenizerFast"}
        if data.separator is not None:
            settings["eos_token"] = data.separator
        files[TOKENIZER] = inputs["tokenizer"].encode()
        files[TOKENIZER_CONFIG] = json.dumps(settings).encode()
        if not originals and inputs.get("separator") is not None:
            text = json.dumps({"eos_token_id": inputs["separator"]}) + "\n"
            files[GENERATION_CONFIG] = text.encode()
    files |= originals
    if TOKENIZER_CONFIG in files:
        settings = parse_without_code(files[TOKENIZER_CONFIG])
        text = json.dumps(settings, indent=2, ensure_ascii=False) + "\n"
        files[TOKENIZER_CONFIG] = text.encode()
    return files
