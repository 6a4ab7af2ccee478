"""Reads the sampling settings, such as temperature, that a chat model comes with."""

from collections.abc import Mapping

from diamond.dsl.legality.finding import format_names
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    GENERATION_CONFIG,
)
from diamond.runtime.inference.decoders import Sampling

# These are Ollama's defaults. They cut off the many unlikely tokens, of which a long
# answer would otherwise draw a few.
USUAL_SAMPLING = Sampling(temperature=0.8, top_p=0.9, top_k=40)
# `transformers` takes these values for what a model's file leaves out.
_DEFAULTS = {"do_sample": True, "temperature": 1.0, "top_p": 1.0, "top_k": 50}
# Diamond lacks these settings, which have no effect at these values.
_UNSUPPORTED = {"repetition_penalty": 1, "min_p": 0, "typical_p": 1}


def read_chat_sampling(files: Mapping[str, bytes], note: LogFn) -> Sampling:
    """Returns the settings in a model's files, or the usual ones if it has none."""
    config = parse_json_without_code(files.get(GENERATION_CONFIG, b"{}"))
    config = {key: value for key, value in config.items() if value is not None}
    if ignored := [k for k, off in _UNSUPPORTED.items() if config.get(k, off) != off]:
        note(f"the model's {format_names(ignored, 3)} is not applied")
    if config.keys().isdisjoint(_DEFAULTS):
        return USUAL_SAMPLING
    match _DEFAULTS | config:
        case {"do_sample": False}:
            return Sampling(temperature=0)
        case {
            "temperature": int() | float() as temperature,
            "top_p": int() | float() as top_p,
            "top_k": int(top_k),
        } if 0 <= temperature < float("inf") and 0 < top_p <= 1 and top_k < 2**31:
            # Some files have vLLM's -1 for no limit.
            return Sampling(temperature=temperature, top_p=top_p, top_k=max(top_k, 0))
    note(
        as_warning(
            f"the model's `{GENERATION_CONFIG}` has an unusable `temperature`, `top_p` "
            "or `top_k`, so the usual settings apply"
        )
    )
    return USUAL_SAMPLING
