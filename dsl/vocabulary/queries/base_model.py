"""Tells which pretrained model, or *base*, a scheme starts from."""

from diamond.dsl.vocabulary.external_models.imported import get_folder, get_source
from diamond.dsl.vocabulary.external_models.names import HubModel, parse_hub_model
from diamond.dsl.vocabulary.scheme import Scheme


def find_hub_model(scheme: Scheme) -> HubModel | None:
    """Returns the base, if its weights come from the Hugging Face Hub."""
    if scheme.train.pretrained is None:
        return get_source(scheme.model)
    return parse_hub_model(scheme.train.pretrained)


def name_base(scheme: Scheme) -> str | None:
    """Returns the base's name on the Hub, or else its path, or None without a base."""
    if model := find_hub_model(scheme):
        return model.label
    return scheme.train.pretrained or get_folder(scheme.model)


def get_adapter_folder(scheme: Scheme) -> str | None:
    """Returns the folder for `peft` from which the adapters start, if there is one."""
    return scheme.train.adapt.start if scheme.train.adapt else None
