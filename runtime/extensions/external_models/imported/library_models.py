"""Loads a model with `transformers` or timm, for `diamondc import` to trace.

Each library's models take their own arguments and need their own preprocessing. This
module wraps a model as one function from `x`, the input array of Diamond's batches, to
logits. For text, `x` holds token IDs, with -1 for padding. For images, `x` holds values
from 0 to 1 with the channels last, and the function normalizes them.
"""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from PIL import Image

from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.lazy import Weights
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.graphs import tracing
from diamond.runtime.extensions.external_models.graphs.torch_positions import (
    check_positions,
)
from diamond.runtime.extensions.external_models.imported import weightless
from diamond.runtime.extensions.external_models.imported.layout import Layout
from diamond.runtime.extensions.external_models.imported.packing import add_packing
from diamond.runtime.extensions.external_models.imported.sliced_weights import (
    SlicedWeights,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    GENERATION_CONFIG,
)

FROM_PYTHON = "load the module in Python, and pass it to `diamond.run` with a `loss`"
NO_HEAD = (
    "it has no head that classifies: give it one with `--classes N`, or for another "
    f"task {FROM_PYTHON}"
)
# A class of `transformers` names its task after `For`, as `BertForMaskedLM` does. These
# tasks either can be imported, or only serve to pretrain a body for a new head.
_USUAL_TASKS = re.compile("(Sequence|Image)Classification|CausalLM|Masked|PreTraining")
LOCAL = {"local_files_only": True, "trust_remote_code": False}
# Texts with more tokens are compared in one example, to save memory and time.
LONG_TEXT = 512
# A *feed* says how to give a model its input. It has four items:
# - A description of the input, such as an image's size. The import saves it in
#   `preprocessing.json`, from which training learns how to prepare the data.
# - The function from `x` to logits.
# - An `x` of a few random examples. The import converts the model to a graph that JAX
#   runs, and checks on these examples that the graph's logits agree with PyTorch's.
# - An example of a scheme's `data` block to show to the user.
Feed = tuple[dict[str, Any], Callable[[Any], Any], Any, str]


class Loaded(NamedTuple):
    """A model, and where its weights are.

    Attributes:
        model: The module of PyTorch.
        new: The names of the tensors that were initialized at random.
        own: The tensors that belong in `model.safetensors`.
        layout: How the download gives the others.
        weights: What the model reads while it runs (`weightless.py`).
        is_wrapper: Whether the download has a part for text among other parts.
    """

    model: Any
    new: set[str]
    own: Weights
    layout: Layout = Layout()
    weights: SlicedWeights = SlicedWeights({})
    is_wrapper: bool = False


def load_model(folder: Path, to: Path, log: LogFn, **options: Any) -> tuple[Any, ...]:
    """Returns a `Loaded` model, a description of it, and its `Feed`.

    The description names the library, the task, and the classes of an output layer that
    is kept.

    Args:
        folder: The directory with the downloaded model's config and weights.
        to: The directory that the import writes. The library's config files are saved
            there.
        log: Receives warnings and the progress.
        **options: Those of `diamondc import`: `classes` of a new output layer, `size`
            of an image's side, `length` in tokens, and `allow_missing`.
    """
    config = json.loads((folder / CONFIG).read_bytes())
    library = "timm" if "architecture" in config else "transformers"
    load = _load_timm if library == "timm" else _load_transformers
    loaded, task, feed = load(folder, to, log, options)
    if options.get(option := "size" if "text" in feed[0] else "length"):
        raise ValueError(f"it takes {min(feed[0])}s: omit `--{option}`")
    about = {"library": library, "task": task}
    if task == "classification" and not options.get("classes"):
        about["labels"] = _list_labels(loaded.model, config)
    return loaded, about, feed


def _list_labels(model: Any, config: dict[str, Any]) -> list[str]:
    """Returns the names of a classifier's outputs, or nothing if it has none."""
    if "architecture" in config:  # timm may also store a dict, with gaps.
        names = config.get("label_names") or []
        is_whole = isinstance(names, list) and len(names) == model.num_classes
        return [*map(str, names)] if is_whole else []
    names = [str(name) for _, name in sorted(model.config.id2label.items())]
    # `transformers` makes up the names `LABEL_0`, `LABEL_1` and so on.
    return [] if names[0] == "LABEL_0" else names


def _load_timm(folder: Path, to: Path, log: LogFn, options: Any) -> Any:
    """Returns a `Loaded` timm model, which holds its weights, its task and `Feed`."""
    import timm

    name, size = f"local-dir:{folder}", options.get("size")
    model = timm.create_model(name, pretrained=True)
    # A timm model with `dynamic_img_size` takes images of any size, and interpolates
    # its position embeddings to that size in every call. Such a model is created again
    # for one fixed size, so that they are interpolated only once, at loading.
    if getattr(model, "dynamic_img_size", False):
        sides = size or tuple(model.pretrained_cfg["input_size"][1:])
        model = timm.create_model(name, True, img_size=sides, dynamic_img_size=False)
    elif size and model.pretrained_cfg.get("fixed_input_size"):
        model = timm.create_model(name, pretrained=True, img_size=size)
    loaded = set(model.state_dict(keep_vars=True).values())
    if options.get("classes"):
        model.reset_classifier(options["classes"])
    elif not model.num_classes:
        raise ValueError(NO_HEAD)
    new = {name for name, x in model.named_parameters() if x not in loaded}
    save_config = timm.models._hub.save_config_for_hf
    save_config(model, to / CONFIG, data_config={"img_size": size})
    data = json.loads((to / CONFIG).read_bytes())["pretrained_cfg"]
    if data["crop_mode"] == "border":
        raise ValueError(f'`crop_mode` is "border"{NOT_BUILT}: set it to "center"')
    image = {key: data[key] for key in ("mean", "std", "interpolation")}
    image["channels"], *image["size"] = data["input_size"]
    height, width = (int(side / data["crop_pct"]) for side in image["size"])
    keeps_ratio = data["crop_mode"] == "center" and height == width
    image["resize"] = height if keeps_ratio else [height, width]
    own = tracing.read_weights(model, copy=False)
    return Loaded(model, new, own), "classification", _feed_images(model, image)


def _load_transformers(folder: Path, to: Path, log: LogFn, options: Any) -> Any:
    """Like `_load_timm`, for a model of `transformers`, which holds no matrices."""
    import transformers as hf
    from transformers.initialization import meta_device_safe_creation_ops

    hf.logging.set_verbosity_error()
    config = hf.AutoConfig.from_pretrained(folder, **LOCAL)
    kind, classes = type(config), options.get("classes")
    has_head = re.search("(Sequence|Image)Classification", str(config.architectures))
    has_images = kind in hf.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING
    is_encoder = kind in hf.MODEL_FOR_MASKED_LM_MAPPING or config.is_encoder_decoder
    decoder = None if is_encoder else _find_decoder(hf, config)
    other = _name_other_task(config.architectures, bool(decoder))
    if other and not classes:
        raise ValueError(f"its task is {other}{NOT_BUILT}: {FROM_PYTHON}")
    task = "classification"
    if has_images:
        build = hf.AutoModelForImageClassification.from_config
    elif decoder and not (has_head or classes):
        task, build = "language", decoder
    elif kind in hf.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
        build = hf.AutoModelForSequenceClassification.from_config
    else:
        fact = f"`{config.model_type}` is made for {other or 'another task'}"
        raise ValueError(f"{fact}{NOT_BUILT}: {FROM_PYTHON}")
    if other:
        loss = f"`--classes` drops the head for {other}, and classifies whole examples"
        log(as_warning(f"{loss}: to keep that head, {FROM_PYTHON}"))
    if classes:
        # Setting `num_labels` replaces the old labels only if their number differs.
        config.id2label, config.num_labels, config.problem_type = {}, classes, None
    elif task != "language" and not has_head:
        raise ValueError(NO_HEAD)
    # The implementation `eager` reads one expert at a time, and the others read all.
    with torch.device("meta"), meta_device_safe_creation_ops():
        model = build(config, dtype=torch.float32, experts_implementation="eager")
    loaded = _attach_download(model, folder, options, log)
    if has_images:
        processor = hf.AutoImageProcessor.from_pretrained(folder, **LOCAL)
        feed = _feed_processor(model, processor, options.get("size"))
    else:
        processor = hf.AutoTokenizer.from_pretrained(folder, **LOCAL)
        feed = _feed_tokens(model, processor, options.get("length"), task)
    if task == "language":
        reading = weightless.stream_weights(model, loaded.weights, "testing", log, 2)
        with reading, weightless.skip_head(model):
            feed = add_packing(model, feed, log)
    model.config.architectures = [type(model).__name__]
    model.config.save_pretrained(to)
    processor.save_pretrained(to)
    if (folder / GENERATION_CONFIG).exists():
        (folder / GENERATION_CONFIG).rename(to / GENERATION_CONFIG)
    model.config.get_text_config().use_cache = False
    # A config whose blocks differ, as Gemma 4's does, raises an error under `==`.
    is_wrapper = config.get_text_config() is not config
    return loaded._replace(is_wrapper=is_wrapper), task, feed


def _find_decoder(hf: Any, config: Any) -> Any:
    """Returns the function that builds a causal language model, if there is one.

    A *wrapper* joins a decoder of text to encoders of images or sound. The library's
    class for causal models is the wrapper itself, as for Gemma 3, or its bare decoder,
    as for Qwen 3.5. Schemes name parameters by that class's paths. A wrapper that has
    no such class is built as it was published.
    """
    if type(config) in hf.MODEL_FOR_CAUSAL_LM_MAPPING:
        return hf.AutoModelForCausalLM.from_config
    cls: Any = getattr(hf, min(config.architectures or ["PreTrainedModel"]), None)
    is_wrapper = hasattr(cls, "generate") and config.get_text_config() is not config
    return cls._from_config if is_wrapper else None


def _attach_download(model: Any, folder: Path, options: Any, log: LogFn) -> Loaded:
    """Finds the weights of a model on `meta`, and initializes those that it lacks."""
    from diamond.runtime.extensions.external_models.imported.library_layout import (
        find_layout,
    )

    classes = options.get("classes")
    layout, computed, missing, misfits = find_layout(model, folder)
    stored = read_weights(folder)
    is_quantized = any(hasattr(stored[name], "matrix") for name in layout.replaced)
    if misfits and is_quantized and not classes:
        raise ValueError(f"`{misfits[0]}` does not fit `{CONFIG}`: download both again")
    optional = model._keys_to_ignore_on_load_missing or ()
    new = {k for k in missing if not any(re.search(x, k) for x in optional)}
    new.update(misfits)
    body = tuple(f"{k}." for k, x in model.named_children() if hasattr(x, "base_model"))
    if lost := sorted(name for name in new if name.startswith(body) or not classes):
        fact = f"the folder has no weights that fit {format_names(lost)}"
        # BERT's pooler serves only the head, and a model for masked words has none.
        is_head = classes and all(".pooler." in name for name in lost)
        if not (is_head or options.get("allow_missing")):
            raise ValueError(
                f"{fact}: download it again, or start those from random values with "
                "`--allow-missing`"
            )
        log(f"{fact}, so those start from random values")
    # `--classes` asks for a new output layer. A saved one that happens to have the same
    # size was trained for other classes, so it is reset too.
    layers = ((k, x) for k, x in model.named_modules() if not k.startswith(body))
    heads = {k: x for k, x in layers if getattr(x, "out_features", 0) == classes}
    new.update(*(dict(layer.named_parameters(name)) for name, layer in heads.items()))
    # A conversion would otherwise run again for each slice that is read.
    write_tensors(folder / "computed", computed)
    own = read_tensors(folder / "computed")
    given = {k: x for k, x in (layout.assemble(stored) | own).items() if k not in new}
    names = {x: name for name, x in model.named_parameters()}
    head = names.get(getattr(model.get_output_embeddings(), "weight", None))
    weights = SlicedWeights(given, head)
    weightless.fill_model(model, weights)
    for layer in heads.values():
        layer.reset_parameters()
    held = tracing.read_weights(model, copy=False)
    own |= {name: x for name, x in held.items() if name not in given}
    return Loaded(model, new, own, layout, weights)


def _name_other_task(architectures: list[str] | None, is_decoder: bool) -> str:
    """Names a saved model's task, such as token classification, if it is unusual."""
    match = re.search(r"For([A-Z]\w+)", str(architectures))
    task = match[1] if match else ""
    # A decoder that also reads images has this name, and is imported for its text.
    if _USUAL_TASKS.match(task) or (is_decoder and task == "ConditionalGeneration"):
        return ""
    return re.sub("(?<=[a-z])(?=[A-Z])", " ", task).lower()


def _feed_tokens(model: Any, tokenizer: Any, length: int | None, task: str) -> Feed:
    """Returns the feed of a text model that takes `length` tokens, by default 128."""
    config = model.config.get_text_config()
    # If the tokenizer's files are missing, `transformers` makes up a tokenizer that has
    # only special tokens. So a vocabulary that small is refused.
    if not tokenizer.is_fast or len(tokenizer) <= len(tokenizer.all_special_ids) + 1:
        raise ValueError("it has no `tokenizer.json`: save its tokenizer there")
    if any(tokenizer("a").get("token_type_ids", ())):
        raise ValueError(f"its tokens have several types{NOT_BUILT}")
    positions = getattr(config, "max_position_embeddings", None) or np.inf
    most = min(tokenizer.model_max_length, positions, check_positions(config, length))
    if (length := length or int(min(128, most))) > most:
        raise ValueError(f"it takes at most {most:,} tokens: lower `--length`")
    data = 'data text { files = "texts/*.txt"; batch = 8 }'
    if tokenizer.chat_template:
        data = 'data chats { files = "chats.jsonl"; batch = 8 }'
    # A causal model classifies a text at its last token before the padding, so it has
    # to know which token pads.
    if task != "language":
        tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
        # Diamond pads on the right in training. An exported model comes with this
        # tokenizer, which must therefore pad on the right too.
        tokenizer.padding_side = "right"
        config.pad_token_id, tokenizer.model_max_length = tokenizer.pad_token_id, length
        data = 'data table { files = "a.csv"; text = text; target = label; batch = 8 }'
    padding = tokenizer.pad_token_id or 0

    def call(x: Any) -> Any:
        ids, mask = x.where(x >= 0, padding), (x >= 0).long()
        return model(input_ids=ids, attention_mask=mask).logits

    x = np.random.default_rng(0).integers(tokenizer.vocab_size, size=(3, length))
    # The second example is padded, so that the comparison with PyTorch covers padding.
    # It is padded on the right, as Diamond's batches are in training.
    x[1, length // 2 + 1 :] = -1
    if length > LONG_TEXT:  # `add_packing` puts a -1 into a language model's example.
        x = x[:1] if task == "language" else x[1:2]
    return {"text": {"length": length}}, call, x, data


def _feed_processor(model: Any, processor: Any, size: int | None) -> Feed:
    """Returns the feed of an image model, with the settings of its image processor."""
    channels = getattr(model.config, "num_channels", 3)

    def process(colour: str) -> Any:
        image = Image.new("L" if channels == 1 else "RGB", (64, 64), colour)
        return np.asarray(processor(image)["pixel_values"][0], float)

    old = process("black").shape[-1]
    for key in ("size", "crop_size"):
        if size and (sides := dict(getattr(processor, key, None) or {})):
            setattr(processor, key, {k: n * size // old for k, n in sides.items()})
    # Image processors store their normalization under many different settings. So the
    # mean and the standard deviation are not read from those, but worked out from what
    # the processor makes of a black and of a white image.
    black, sides = process("black"), dict(processor.size)
    std = 1 / (process("white") - black)[:, 0, 0]
    resize: Any = sides.get("shortest_edge") or [sides["height"], sides["width"]]
    # ConvNeXt's processor has a `crop_pct`. If the model takes fewer than 384 pixels a
    # side, the processor resizes an image's shorter side to the model's size divided by
    # `crop_pct`, and then crops it to the model's size. Otherwise it only resizes the
    # image to a square.
    if share := getattr(processor, "crop_pct", None):
        resize = int(resize / share) if resize < 384 else [resize, resize]
    elif model.config.model_type == "levit" and isinstance(resize, int):
        resize = resize * 256 // 224
    image = {"size": black.shape[1:], "channels": channels, "resize": resize}
    image["mean"], image["std"] = np.round([-black[:, 0, 0] * std, std], 7).tolist()
    image["interpolation"] = Image.Resampling(processor.resample).name.lower()
    is_bgr = getattr(processor, "do_flip_channel_order", False)
    return _feed_images(lambda x: model(x.flip(1) if is_bgr else x).logits, image)


def _feed_images(model: Callable[[Any], Any], image: dict[str, Any]) -> Feed:
    """Returns the feed of a model that takes normalized images, channels first."""

    def call(x: Any) -> Any:
        x = (x - torch.tensor(image["mean"])) / torch.tensor(image["std"])
        return model(x.permute(0, 3, 1, 2).contiguous())

    x = np.random.default_rng(0).random((3, *image["size"], image["channels"]), "f4")
    return {"image": image}, call, x, 'data images { files = "images"; batch = 8 }'
