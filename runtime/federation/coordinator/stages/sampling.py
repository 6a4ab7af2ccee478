"""Lets `diamondc sample` generate text through the stages of a running pipeline."""

import contextlib
from collections.abc import Iterator

from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.generation.listener import Listener
from diamond.runtime.federation.generation.relay import TextRelay
from diamond.runtime.federation.generation.stages import generates_text
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.stages.spec import PipelineSpec

CANNOT_STAY = (
    "--stay is for sites that are the stages of a language model: omit it, and use the "
    "model that this machine gets at the end"
)


@contextlib.contextmanager
def offer_sampling(
    spec: RunSpec, gateway: SiteGateway, *, stays: bool, patience: float
) -> Iterator[None]:
    """Gives the gateway a `TextRelay`, if the sites can generate text.

    Raises:
        SetupError: If they cannot, although they are to stay for that.
    """
    if not (isinstance(spec, PipelineSpec) and generates_text(spec.session)):
        if stays:
            raise SetupError(CANNOT_STAY)
        yield
        return
    record = gateway.record
    relay = gateway.text_relay = TextRelay(
        spec,
        server=gateway.server,
        record=record,
        stays=stays,
        patience=patience,
        label=gateway.label,
        note=gateway.note,
    )
    listener = Listener(relay, spec, gateway.model.tokenizer)
    with listener.listening(gateway.run_dir, gateway.note):
        yield
        if dismissed := relay.dismiss_sites():
            record.served = sorted({*record.served, *dismissed})
            gateway.save_record()
