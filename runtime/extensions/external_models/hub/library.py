"""Imports and configures `huggingface_hub`, which is an optional dependency."""

import logging

from diamond.dsl.diagnostics.wording import escape_text, shorten
from diamond.runtime.base.system.extras import explain_missing_extra

with explain_missing_extra("data", "a model on the Hub needs huggingface_hub 2.8"):
    import huggingface_hub
    from huggingface_hub import constants, errors
    from huggingface_hub.utils import (  # type: ignore[attr-defined]
        build_hf_headers,
        disable_progress_bars,
        fix_hf_endpoint_in_url,
        hf_raise_for_status,
        httpx,
        parse_ratelimit_headers,
    )

__all__ = [
    "build_hf_headers",
    "clean_words",
    "constants",
    "errors",
    "fix_hf_endpoint_in_url",
    "go_offline",
    "hf_raise_for_status",
    "httpx",
    "huggingface_hub",
    "parse_ratelimit_headers",
]

MAX_WORDS_LENGTH = 400


def clean_words(text: str) -> str:
    """Returns a server's text as one short line that cannot steer a terminal."""
    return shorten(escape_text(text.strip()), MAX_WORDS_LENGTH)


def go_offline() -> None:
    """Keeps other libraries from the Hub, and from drawing its progress bars."""
    constants.HF_HUB_OFFLINE = True
    disable_progress_bars()


def _clean_warning(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.WARNING:
        record.msg = clean_words(record.getMessage())
        record.args = ()
    return True


# Each request would otherwise tell the Hub about other software on this machine.
constants.HF_HUB_DISABLE_TELEMETRY = True
# The library logs the header `X-HF-Warning` of any answer as it is.
logging.getLogger(hf_raise_for_status.__module__).addFilter(_clean_warning)
