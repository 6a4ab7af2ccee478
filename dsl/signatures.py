"""Reads the signatures of users' functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation may name what is not defined.

    That is usual for names which are imported only for a type checker.
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
