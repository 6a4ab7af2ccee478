"""Reads from a Hugging Face config in which format the model's weights are stored."""

from diamond.dsl.vocabulary.external_models.hugging_face_keys import Config

QUANTIZATION = "quantization_config"


def find_format(config: Config) -> str | None:
    """Returns `nf4`, `fp8` or `mxfp4`, or None if the weights are not quantized.

    Raises:
        ValueError: If they are quantized in another way.

    Example:
        >>> find_format({"quantization_config": {"quant_method": "mxfp4"}})
        'mxfp4'
    """
    # The first configs of bitsandbytes had no `quant_method`, so its flags decide.
    match config.get(QUANTIZATION) or None:
        case None:
            return None
        case {"load_in_8bit": True}:
            name = "bitsandbytes' int8"
        case {"bnb_4bit_quant_type": "nf4"}:
            return "nf4"
        case {"load_in_4bit": True}:
            name = "bitsandbytes' fp4"
        case {"quant_method": "fp8", "weight_block_size": [int(), int()] | None}:
            return "fp8"
        case {"quant_method": "fp8"}:
            name = "fp8 without a valid `weight_block_size`"
        case {"quant_method": "mxfp4"}:
            return "mxfp4"
        case {"quant_method": method}:
            name = f"the method {method!a:.40}"
        case _:
            name = "no `quant_method`"
    raise ValueError(
        f"`{QUANTIZATION}` has {name}, and only bitsandbytes' NF4, fp8 and "
        "MXFP4 can be read: download the original weights, which `lora(base = nf4)` "
        "quantizes while loading"
    )
