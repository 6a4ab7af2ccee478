"""Exports the trained weights of a run, for `diamondc export` and `diamond.export`.

The output is a single safetensors file or, for a transformer or an imported model, a
directory that `transformers`, timm or `peft` (for LoRA adapters) can load. A
transformer's adapters can also become a GGUF file. The training data and the original
devices are not needed. An imported model's directory is completed from its download,
and a run of served stages needs its pretrained model, unless only the adapters are
exported.

The tensors are `Deferred`: each is read, merged and cast only as it is written.
"""

import contextlib
import importlib.util
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np

from diamond.dsl.vocabulary.data import Chats, Text
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, SINGLE_FILE
from diamond.dsl.vocabulary.external_models.imported import (
    DOWNLOAD_FOLDER,
    Imported,
    get_folder,
)
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.queries.experts import find_experts
from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.dsl.vocabulary.queries.stages import get_bottleneck
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.base.storage.run_layout import has_table
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.base.weights.lazy import show_progress
from diamond.runtime.base.weights.safetensors import SUFFIX, Tensors, write_tensors
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.models.adapters import is_adapter_param
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    write_adapter,
    write_files,
    write_hugging_face,
    write_peft,
)
from diamond.runtime.extensions.external_models.pretrained.start import TOKENIZER
from diamond.runtime.extensions.privacy.promise import read_promise
from diamond.runtime.failures import (
    Failure,
    InvalidSchemeError,
    SetupError,
    format_reason,
)
from diamond.runtime.inference import (
    export_files,
    export_peft,
    export_target,
    export_torch,
    original_base,
)
from diamond.runtime.inference import export_published as published
from diamond.runtime.inference.merging import convert_weights
from diamond.runtime.inference.predict import open_predictor
from diamond.runtime.inference.sums import read_findings
from diamond.runtime.inference.table_files import write_table
from diamond.runtime.inference.trained_run import TrainedRun, read_run

DTYPES = {"fp32": np.float32, "bf16": ml_dtypes.bfloat16, "fp16": np.float16}
MERGE_TARGETS = "rounded", "original"
# A name with one of these endings asks for a format, and any other names a directory.
FILE_ENDINGS = (
    *(SUFFIX, ".safetensor", ".pt", ".pth", ".bin", ".ckpt", ".gguf", ".onnx", ".h5"),
    *(".keras", ".msgpack", ".npy", ".npz", ".pkl", ".json", ".zip", ".tar", ".gz"),
)


def export_weights(
    run_dir: Path,
    to: Path,
    *,
    adapter: bool = False,
    dtype: str | None = None,
    merge_into: str | None = None,
    member: int | None = None,
    warn: LogFn = warn_user,
    note: LogFn = no_log,
) -> int:
    """Exports the checkpoint that `read_run` selects.

    In a safetensors file, parameters and batch statistics are named by their path in
    the model, e.g. `layers.0.kernel`.

    Args:
        run_dir: Run directory.
        to: A `.safetensors` file, a Hugging Face directory, or with `adapter` a `.gguf`
            file. Only the files of an earlier export are replaced or deleted.
        adapter: Whether to export only the LoRA adapters and what else was trained.
            By default, they are merged into the base weights.
        dtype: `"fp32"`, `"bf16"` or `"fp16"`. None means that of the trained weights.
        merge_into: `"rounded"` for the frozen weights as the run has held them, or
            `"original"` for those of the pretrained files. None leaves the choice to
            `original_base.choose_base`.
        member: See `read_run`.
        warn: Is told what the export lacks, and what else its user must know.
        note: Is told the progress of a long export, and how to load adapters.

    Returns:
        The training step of the exported weights.

    Raises:
        SetupError: If `run_dir` contains no run, or the output is not writable, lacks
            space or would replace other files.
        InvalidSchemeError: If `transformers` has no matching architecture, or a weight
            overflows `dtype`.
        DataError: If a pretrained file that the export needs is missing or changed.
        ValueError: If `dtype` or `merge_into` is unknown.
    """
    if dtype is not None and dtype not in DTYPES:
        raise ValueError(f"`dtype` must be one of {', '.join(DTYPES)}, not {dtype!r}")
    if merge_into not in (None, *MERGE_TARGETS):
        choices = " or ".join(MERGE_TARGETS)
        raise ValueError(f"`merge_into` must be {choices}, not {merge_into!r}")
    if adapter and merge_into == "original":
        raise SetupError("`--adapter` merges nothing: omit it or `--merge-into`")
    is_gguf = to.suffix.lower() == ".gguf"
    if is_gguf and not adapter:  # Reading the run may download the whole base.
        raise SetupError(
            "only adapters are written as GGUF: add `--adapter`, or export to a "
            "directory, which llama.cpp's `convert_hf_to_gguf.py` converts"
        )
    run = read_run(
        run_dir, member=member, needs_base=not adapter, defers=True, note=note
    )
    if merge_into == "original":
        run = original_base.restore_original_base(run, note)
    elif merge_into is None and not adapter:
        run = original_base.choose_base(run, note)
    scheme = run.scheme
    if to.suffix.lower() == ".csv":
        if adapter or dtype:
            raise SetupError("`adapter` and `dtype` are not for a table: omit them")
        findings = read_findings(run)
        write_table(findings.select(), to, "export")
        for warning in findings.warnings:
            warn(warning)
        return run.step
    if to.suffix != SUFFIX and has_table(run.directory):
        raise SetupError(
            f"`{scheme.name}` was fitted from summary statistics: write its table to a "
            f".csv file, or its arrays to a {SUFFIX} file"
        )
    tensors, names = open_predictor(run).export()
    # The promise goes into the file of the weights, so that it is never parted from
    # them.
    promise = read_promise(run.directory) if scheme.train.privacy else {}
    notes = {"privacy": json.dumps(promise)} if promise else {}
    lora = scheme.train.adapt
    if adapter and lora and lora.base:
        notes["base"] = lora.base
    metadata = {"scheme": scheme.name, "step": str(run.step), **names, **notes}
    try:
        is_file = to.suffix.lower() in FILE_ENDINGS and not to.is_dir()
        export_target.check_spares_base(run, to)
    except OSError as error:
        raise SetupError(f"{to} cannot be written: {format_reason(error)}") from error
    if is_file and to.suffix != SUFFIX and not is_gguf:
        raise SetupError(f"{to} is neither a {SUFFIX} file nor a directory")
    if not is_file and get_bottleneck(scheme):
        raise InvalidSchemeError(
            f"a Hugging Face directory cannot express the `bottleneck` of "
            f"`{scheme.name}`: write a {SUFFIX} file, which `pretrained` reads"
        )
    if lora is None and adapter:
        raise SetupError(
            f"`{scheme.name}` has no adapter to export: it was trained without `adapt`"
        )
    with _explain_errors(run, to, dtype):
        cast = dtype and DTYPES[dtype]
        tensors = convert_weights(
            tensors, scheme.train, run.narrow, cast, merges=not adapter
        )
    # Batch statistics move even in a frozen layer.
    moved = export_torch.complete_state(run, tensors, adapter) | {
        name
        for name in tensors
        if name.endswith((".mean", ".var"))
        or not find_group(scheme.train, name.replace(".", "/")).frozen
    }
    if adapter and is_file:
        tensors = {
            k: x for k, x in tensors.items() if k in moved or is_adapter_param(k)
        }
    with _explain_errors(run, to, dtype):
        if is_gguf:
            _check_gguf(run, run_dir, to, warn)
            from diamond.runtime.inference.export_gguf import write_gguf_adapter

            write_gguf_adapter(
                run, tensors, to, metadata=metadata, note=note, warn=warn
            )
        elif is_file:
            export_target.check_file(to)
            write_tensors(to, _prepare(to, tensors, note), metadata)
        elif adapter and isinstance(scheme.model, Transformer | Imported):
            _write_adapter_directory(run, tensors, to, notes, warn, note)
        else:
            _write_model_directory(run, tensors, to, notes, cast, warn, note)
    if adapter:
        export_target.warn_of_changed_base(run, warn)
    elif merge_into is None and original_base.has_quantized_base(run):
        _note_rounded_merge(run, note)
    return run.step


def _check_gguf(run: TrainedRun, run_dir: Path, to: Path, warn: LogFn) -> None:
    """Raises unless `export_gguf.py` can be imported, and knows the run's model."""
    scheme = run.scheme
    if folder := get_folder(scheme.model):
        export = ["diamondc", "export", str(run_dir), "--adapter", "--to", "adapter"]
        base = ["--base", f"{folder}/{DOWNLOAD_FOLDER}"]
        if hub_model := find_hub_model(scheme):
            base = ["--base-model-id", hub_model.repo]
        convert = ["convert_lora_to_gguf.py", "adapter", *base, "--outfile", str(to)]
        raise SetupError(
            "an imported model's adapters need llama.cpp's own converter, which takes "
            f"PyTorch but no weights:\n  {shlex.join(export)}\n"
            f"  python {shlex.join(convert)}"
        )
    if not isinstance(scheme.model, Transformer):
        raise SetupError(f"GGUF is for a `transformer`: write a {SUFFIX} file")
    if not importlib.util.find_spec("gguf"):
        command = format_extra_command("data")
        raise SetupError(f"{to} needs the package `gguf`: install it with `{command}`")
    tokenizer = getattr(scheme.data, "tokenizer", None)
    if tokenizer and Path(tokenizer).parent != Path(scheme.train.pretrained or ""):
        warn(
            f"llama.cpp takes the base's tokenizer, and not `{tokenizer}`: if the two "
            "differ, convert a merged export with `convert_hf_to_gguf.py` instead"
        )


def _note_rounded_merge(run: TrainedRun, note: LogFn) -> None:
    """Says so if the default merge has found no original weights."""
    if obstacle := original_base.find_obstacle(run):
        note(
            f"merged into the weights as the run has rounded them, since {obstacle}; "
            "quantizing the result can erase the tuning, so export with `--adapter` "
            "for that"
        )


def _prepare(to: Path, tensors: Tensors, note: LogFn) -> Tensors:
    """Checks that `to` has room, and makes the tensors tell the progress of writing."""
    export_target.check_space(to, tensors)
    return show_progress(tensors, "writing the weights", note)


def _write_adapter_directory(
    run: TrainedRun,
    tensors: Tensors,
    to: Path,
    notes: dict[str, str],
    warn: LogFn,
    note: LogFn,
) -> None:
    """Writes a folder for `peft`, with any tokenizer or template of the run's own."""
    scheme = run.scheme
    lora = scheme.train.adapt
    assert lora is not None
    files = {}
    base = Path(scheme.train.pretrained or get_folder(scheme.model) or "")
    names = (getattr(scheme.data, key, None) for key in ("template", "tokenizer"))
    is_text = isinstance(scheme.data, Chats | Text)
    if is_text and any(name and Path(name) != base / TOKENIZER for name in names):
        if export_target.has_model(to):
            warn(
                f"{to} keeps the base's template and tokenizer, although the adapters "
                "were trained with others: export to a new directory to get those"
            )
        else:
            files = export_files.collect_chat_files(run)
    export_target.check_adapter_directory(run, to, files)
    stale = export_target.find_stale_chat_files(to, files)
    if get_folder(scheme.model):
        tensors, config = export_peft.convert_adapters(run, tensors)
        write_peft(to, lora, _prepare(to, tensors, note), config, notes, files)
        extras = {name: x for name, x in tensors.items() if ".lora_" not in name}
    else:
        factors, extras = export_peft.split_built_in(run, tensors)
        export_target.check_space(to, factors | extras)
        path = export_peft.find_pretrained(run)
        write_adapter(scheme, factors, to, path, notes, extras=extras, files=files)
    if extras and is_text:
        note(
            "`peft` loads the trained tokens or whole layers in this folder, but vLLM "
            "refuses them: for vLLM, export the merged model without `--adapter`"
        )
    if get_folder(scheme.model):
        note(export_peft.explain_loading(run, config, str(to)))
    for file in stale:
        file.unlink()


def _write_model_directory(
    run: TrainedRun,
    tensors: Tensors,
    to: Path,
    notes: dict[str, str],
    cast: Any,
    warn: LogFn,
    note: LogFn,
) -> None:
    """Writes the weights, config and tokenizer in the `transformers` format.

    `notes` go into the weights' metadata, and `cast` is any type that the user wants.
    """
    model = run.scheme.model
    if get_folder(model):
        files = export_torch.collect_library_files(run, tensors)
        index: dict[str, str] = {}
        if download := published.open_download(run, warn, note):
            tensors, index, is_coded = published.publish_tensors(run, download, cast)
            files = published.publish_files(run, download, files, is_coded)
        files = export_files.align_chat_files(run, files)
        stale = export_target.find_stale_files(run, to, files, index.values())
        write_files(to, index or SINGLE_FILE, _prepare(to, tensors, note), files, notes)
    elif isinstance(model, Transformer) and (
        model.experts or not find_experts(run.scheme)
    ):
        files = export_files.collect_config_files(run)
        files = export_files.align_chat_files(run, files)
        # A run does not keep these, so they are copied if the base is still there.
        if isinstance(base := export_target.read_origin(run).get("path"), str):
            files |= export_target.read_documents(Path(base))
        stale = export_target.find_stale_files(run, to, files)
        tensors = _prepare(to, tensors, note)
        write_hugging_face(model, tensors, to, files.pop(CONFIG, None), files, notes)
    else:
        raise InvalidSchemeError(
            "only an imported model, or a `transformer` that declares any experts "
            f"itself, can be exported as a Hugging Face directory: write a {SUFFIX} "
            "file"
        )
    for path in stale:
        path.unlink(missing_ok=True)


@contextlib.contextmanager
def _explain_errors(run: TrainedRun, to: Path, dtype: str | None) -> Iterator[None]:
    """Turns the errors of converting and of writing into failures with a message."""
    try:
        # By default, NumPy only warns when a value overflows to infinity.
        with np.errstate(over="raise" if dtype else None):
            yield
    except FloatingPointError as error:
        raise InvalidSchemeError(
            f"a weight is too large for {dtype}: use bf16, or keep the original dtype"
        ) from error
    except Failure:  # Some are a `ValueError` too.
        raise
    except ValueError as error:
        name = run.scheme.name
        raise InvalidSchemeError(f"cannot export `{name}`: {error}") from error
    except OSError as error:
        raise SetupError(f"{to} cannot be written: {format_reason(error)}") from error
