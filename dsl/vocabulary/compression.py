"""Compression: how values are encoded when they are exchanged over an axis."""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg


def _feedback(default: bool = True, *papers: str) -> Any:
    return arg(
        "error feedback: add the compression error to the next message",
        default=default,
        cites=tuple((True, paper) for paper in papers),
    )


# The paper on feedback both at members and at the owners of chunks of the mean.
_TWO_SIDED = "zheng2019communication"


def _block(default: int, multiple: int = 1) -> Any:
    """Declares `block`; `multiple` is the number of values per byte."""
    return arg(
        "values that share a scale",
        default=default,
        minimum=multiple,
        multiple=multiple if multiple > 1 else None,
    )


def _exclude() -> Any:
    return arg(
        "patterns of the names of tensors that are sent uncompressed", default=()
    )


def _density(default: float) -> Any:
    return arg(
        "fraction of the values that is sent",
        default=default,
        unit="ratio",
        exclusive_minimum=0.0,
        maximum=1.0,
    )


class Compression(Term):
    """A codec: what `compression` takes."""


@record
class NoCompression(Compression):
    """Sends values uncompressed."""


@record
class Cast(Compression):
    """Sends values in a narrower floating-point type."""

    to: str = arg(
        "the type in which values are sent",
        default="bf16",
        choices=("bf16", "fp16", "fp8_e4m3", "fp8_e5m2"),
        cites=(
            ("fp8_e4m3", "micikevicius2022fp8"),
            ("fp8_e5m2", "micikevicius2022fp8"),
        ),
    )
    feedback: bool = _feedback(False, _TWO_SIDED)
    exclude: tuple[str, ...] = _exclude()


@record
class Int8(Compression):
    """Sends values as 8-bit integers with one scale per block."""

    block: int = _block(256)
    feedback: bool = _feedback(True, _TWO_SIDED)
    exclude: tuple[str, ...] = _exclude()


@record
class Int4(Compression):
    """Sends values as 4-bit integers, two to a byte, with one scale per block."""

    block: int = _block(128, multiple=2)
    feedback: bool = _feedback(True, _TWO_SIDED)
    exclude: tuple[str, ...] = _exclude()


@record
class Qsgd(Compression):
    """Rounds values at random to fractions of a bucket's norm."""

    bits: int = arg("bits per value, including the sign", default=4, numbers=(2, 4, 8))
    bucket: int = arg("values that share a norm", default=512, minimum=1)
    exclude: tuple[str, ...] = _exclude()


@record
class Ternary(Compression):
    """Sends values as -1, 0 or 1 times a shared scale (TernGrad)."""

    clip: float = arg(
        "standard deviations at which values are clipped", default=2.5, minimum=0.0
    )
    exclude: tuple[str, ...] = _exclude()


@record
class Sign(Compression):
    """Sends only signs, with one scale per block (signSGD, EF-signSGD)."""

    block: int = _block(1024, multiple=8)
    feedback: bool = _feedback(True, "karimireddy2019error", _TWO_SIDED)
    exclude: tuple[str, ...] = _exclude()


@record
class OneBit(Compression):
    """1-bit Adam: sends momentum as signs once the variance is frozen."""

    start: int = arg(
        "steps of plain Adam at the start", default=250, unit="steps", minimum=0
    )
    exclude: tuple[str, ...] = _exclude()


@record
class TopK(Compression):
    """Sends only the largest values, with their indices."""

    density: float = _density(0.01)
    feedback: bool = _feedback()
    exclude: tuple[str, ...] = _exclude()


@record
class RandomK(Compression):
    """Sends values at random indices, which all members share."""

    density: float = _density(0.05)
    feedback: bool = _feedback()
    exclude: tuple[str, ...] = _exclude()


@record
class Dgc(Compression):
    """Deep gradient compression: top-k with momentum correction and a warm-up."""

    density: float = _density(0.001)
    momentum: float = arg(
        "corrected momentum", default=0.9, minimum=0.0, exclusive_maximum=1.0
    )
    warmup: int = arg("steps of warm-up", default=0, unit="steps", minimum=0)
    exclude: tuple[str, ...] = _exclude()


@record
class PowerSgd(Compression):
    """Sends low-rank factors."""

    rank: int = arg("rank of the factors", default=1, minimum=1)
    start: int = arg(
        "steps without compression at the start", default=0, unit="steps", minimum=0
    )
    feedback: bool = _feedback()
    exclude: tuple[str, ...] = _exclude()


@record
class Gradiveq(Compression):
    """Sends coefficients in a learned linear basis."""

    slice: int = arg("values per vector", default=256, minimum=2)
    keep: int = arg("coefficients per vector", default=32, minimum=1)
    every: int = arg(
        "exchanges between two updates of the basis", default=20, minimum=1
    )
    feedback: bool = _feedback(False)
    exclude: tuple[str, ...] = _exclude()
