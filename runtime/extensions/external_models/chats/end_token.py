"""Finds the token that ends an answer, and checks that a model can learn to write it.

A base model ends a text with one token, and a chat template often ends an answer with
another. The base's config then lacks the second token, so `sample` and `export` add it.
Pretraining may never have seen that token either. Its row of the output layer is then
almost that of every other unused token, and only training the row can part them.
"""

import json
from collections.abc import Mapping
from typing import Any

import numpy as np

from diamond.dsl.vocabulary.data import get_variables
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.groups import find_group, is_target
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.console.hazards import as_hazard
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.lazy import AbsentTensor, LazyStack
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.chats.sandbox import MARK
from diamond.runtime.extensions.external_models.chats.template import (
    JSON_ERRORS,
    ChatTemplate,
)
from diamond.runtime.extensions.external_models.imported.download import open_weights
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.pretrained.start import list_absent
from diamond.runtime.failures import as_data_error

# The first of these that a checkpoint has gives the logits. The last two are
# embeddings, which a model without an output layer of its own uses as one.
OUTPUT_LAYERS = "lm_head.weight", "embed_tokens.weight", "wte.weight"
# A row counts as untrained if it is this close to zero or to another added token's row,
# as a share of a typical row's length. For SmolLM2's `<|im_end|>`, that distance is
# 0.015 in the base model and 0.15 in the one for chat.
MAX_DISTANCE = 0.05
NUM_SAMPLED_ROWS = 1000


def find_turn_end(
    files: Mapping[str, bytes], variables: Mapping[str, Any]
) -> int | None:
    """Returns the token with which the template in a model's files ends an answer.

    The result is None if the template writes no added token after an answer, or refuses
    a plain question and answer.
    """
    turns = {"user": "?", "assistant": MARK}
    probe = [{"role": role, "content": content} for role, content in turns.items()]
    [(text, _)] = ChatTemplate(files).call([("render", variables, probe, None)])
    ending = (text or "").partition(MARK)[2]
    # A tag such as `</answer>` may come first, but is no special token.
    found = [
        (not is_special, ending.index(content), token)
        for token, (content, is_special) in _read_added_tokens(files).items()
        if content.strip() and content in ending
    ]
    return min(found)[-1] if found else None


def _read_added_tokens(files: Mapping[str, bytes]) -> dict[int, tuple[str, bool]]:
    """Returns the text of each added token by its ID, and whether it is special."""
    with as_data_error("the model's `tokenizer.json` is not valid", JSON_ERRORS):
        added = {**json.loads(files["tokenizer.json"])}.get("added_tokens", [])
        return {int(x["id"]): (str(x["content"]), x["special"]) for x in added}


def check_end_token(
    scheme: Scheme, options: ReadOptions, files: Mapping[str, bytes]
) -> None:
    """Logs a hazard if a frozen output layer has never learned the end token."""
    train, model, folder = scheme.train, scheme.model, get_folder(scheme.model)
    source = train.pretrained or folder
    if not source or not (train.adapt or train.groups):
        return
    # Among the stages of a pipeline, the last one has the output layer, and warns.
    absent = list_absent(scheme, options)
    if ("embed" if getattr(model, "tied", False) else "head.kernel") in absent:
        return
    if train.pretrained:
        tensors = read_weights(options.root / source, skips_missing=bool(absent))
        if folder:
            tensors = read_layout(options.root / folder).rename(tensors)
    else:  # A warning is not worth hashing a file that this machine may never load.
        tensors = open_weights(options.root / source, verifies=False)
    names = [name for end in OUTPUT_LAYERS for name in tensors if name.endswith(end)]
    paths = [name.replace(".", "/") for name in names]
    if isinstance(model, Transformer):
        paths = ["embed"] if model.tied else ["head/kernel", "embed"]
    if not names or not find_group(train, paths[0]).frozen:
        return
    # LoRA's default leaves out the head of the built-in model, but not that of another.
    targets = (train.adapt.targets or ["*"] * bool(folder)) if train.adapt else ()
    tokens = train.adapt.tokens if train.adapt else ()
    if (
        "head" in paths[0]
        and not tokens
        and is_target(f"{paths[0].rpartition('/')[0]}/", targets)
    ):
        return
    matrix, added = tensors[names[0]], _read_added_tokens(files)
    end = find_turn_end(files, get_variables(scheme.data))
    # The rows of a matrix that is absent or made of several are not looked at.
    size = 0 if isinstance(matrix, AbsentTensor | LazyStack) else matrix.shape[0]
    # A token beyond the matrix is new, and `pretrained/start.py` has it trained.
    if end is None or end >= size or end in tokens:
        return
    # Few rows are read, since the matrix of a large model has a gigabyte.
    sample = matrix[:: size // NUM_SAMPLED_ROWS + 1].astype(np.float32)
    others = {*added, size - 1} - {end}  # The last row is often padding.
    rows = (matrix[x].astype(np.float32) for x in others if x < size)
    row = matrix[end].astype(np.float32)
    distance = np.linalg.norm([row, *(x - row for x in rows)], axis=1).min()
    if distance < MAX_DISTANCE * np.median(np.linalg.norm(sample, axis=1)):
        setting = f"`groups = [group(paths = {json.dumps(paths)})]`"
        if train.adapt:
            setting = f"`tokens = {[*tokens, end]}` in `lora`"
        message = (
            f"answers end with {added[end][0]!r}, which `{source}` has never learned "
            "to write, and the output layer is frozen, so the model may not stop: "
            f"train it with {setting}, or use the model's variant for chat"
        )
        options.log(as_hazard("untrained_end", message))
