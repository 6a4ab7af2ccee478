"""Reads the name of a model on the Hugging Face Hub.

A scheme writes it as `OWNER/MODEL@COMMIT`. A branch or a tag may move, so only a whole
commit makes sure that all machines and all starts of a run get the same files.
"""

import re
from dataclasses import dataclass

_REPOSITORY = r"\w[\w.-]{0,95}/\w[\w.-]{0,95}"


@dataclass(frozen=True)
class HubModel:
    """A repository of the Hub at one commit."""

    repo: str
    commit: str

    def __str__(self) -> str:
        """Returns the name as a scheme writes it."""
        return f"{self.repo}@{self.commit}"

    @property
    def label(self) -> str:
        """The name for messages, which abbreviates the commit."""
        return f"{self.repo} at {self.commit[:7]}"


def parse_hub_model(name: str | None) -> HubModel | None:
    """Returns the model of `OWNER/MODEL@COMMIT`, or None for any other text.

    Example:
        >>> parse_hub_model("owner/model@" + "12fd" * 10).label
        'owner/model at 12fd12f'
        >>> parse_hub_model("owner/model@main") is None
        True
    """
    match = re.fullmatch(rf"({_REPOSITORY})@([0-9a-f]{{40}})", name or "", re.ASCII)
    return HubModel(repo=match[1], commit=match[2]) if match else None


def is_hub_name(name: str) -> bool:
    """Returns whether a text has the form `OWNER/MODEL` or `OWNER/MODEL@REVISION`."""
    pattern = rf"{_REPOSITORY}(@\w[\w./-]*)?(?<!\.safetensors)"
    return re.fullmatch(pattern, name, re.ASCII) is not None
