"""Rewrites the words and values of a stored scheme that the language no longer has."""

import re

from diamond.dsl.load import load_stored
from diamond.dsl.vocabulary.scheme import Scheme

# Each pattern's group is what precedes the argument that is replaced.
_REPLACEMENTS = {
    r"(\bdelays\([^()]*)\blaw = ": "distribution = ",
    # A momentum of 1 is out of range. This one is the same number in fp32.
    r"([(,]\s*)momentum = 1(?:\.0)?(?=[,)\s])": "momentum = 0.999999999",
}


def update_words(text: str) -> str:
    """Returns a stored scheme, or a setting of one, in today's words.

    Example:
        >>> update_words("hogwild(delays = delays(law = constant))")
        'hogwild(delays = delays(distribution = constant))'
    """
    for pattern, new in _REPLACEMENTS.items():
        text = re.sub(pattern, rf"\g<1>{new}", text)
    return text


def restore_ones(text: str) -> str:
    """Undoes the replacement of a momentum of 1, in a text that journals have hashed.

    Example:
        >>> restore_ones("Range(low=0.5, high=0.999999999)")
        'Range(low=0.5, high=1.0)'
    """
    return re.sub(r"\b0\.999999999\b", "1.0", text)


def load_former(text: str, name: str = "<text>") -> Scheme:
    """Like `load_stored`, for a scheme that any release has stored."""
    return load_stored(update_words(text), name)
