"""Defines the dataset of a corpus, whose examples are windows of consecutive tokens.

Each source is one long sequence of tokens, and nothing is cut in advance. For a step,
a `Mixture` names a source and a start for each row, and only those windows are read.
The held-out windows are spread evenly over their texts, and are the same every time.
"""

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.corpus.order import Mixture
from diamond.runtime.core.data.corpus.read_ahead import ReadAhead, read_windows
from diamond.runtime.core.data.corpus.sequence import TokenSequence, join_sequences
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    Batch,
    Fingerprint,
    make_batch_shapes,
)
from diamond.runtime.core.data.sampling import Integers

# This many evaluation windows suffice to estimate a loss to about 1%.
MAX_HELD_OUT_WINDOWS = 512


@dataclasses.dataclass(frozen=True, eq=False)
class TextDataset:
    """Serves token windows `x` and the same windows shifted by one token as `y`.

    Attributes:
        sources: The tokens to train on, by the name of their source.
        held_out_texts: The tokens to evaluate on, by the name of their loss.
        order: Chooses the windows of each step.
        context: Tokens per window.
        batch_size: Windows per step.
        seed: The seed of `order`, which `to_rows` passes on.
        fingerprint: Digests that identify the corpus in checkpoints.
        num_classes: Vocabulary size.
        separator: ID of the end-of-document token, across which the model masks
            attention. None for plain causal attention.
    """

    sources: Mapping[str, TokenSequence]
    held_out_texts: Mapping[str, TokenSequence]
    order: Mixture
    context: int
    batch_size: int
    seed: int
    fingerprint: Fingerprint
    num_classes: int
    separator: int | None

    @property
    def num_examples(self) -> int:
        """The number of windows in all sources together, which defines one epoch."""
        return sum(self.order.num_windows)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the slice `rows` of a step's windows, and reads no others."""
        if any(text.is_remote for text in self.sources.values()):
            return _make_batch(self._read_ahead.read(step, rows))
        sources, starts = (x[rows] for x in self.order.find_windows(step))
        # One extra token provides the target of the last position.
        tokens = np.empty((len(starts), self.context + 1), np.int32)
        for index, text in enumerate(self.sources.values()):
            is_own = sources == index
            tokens[is_own] = text.read(starts[is_own], self.context + 1)
        return _make_batch(tokens)

    def held_out(self) -> Batch:
        """Returns evenly spaced, disjoint windows of each held-out text."""
        empty = np.empty((0, self.context + 1), np.int32)
        return _make_batch(np.concatenate([empty, *self._held_out_windows.values()]))

    def held_out_by_name(self) -> dict[str, Integers]:
        """Returns the rows of `held_out` that belong to each text that has a name."""
        rows, start = {}, 0
        for name, windows in self._held_out_windows.items():
            rows[name], start = start + np.arange(len(windows)), start + len(windows)
        return {name: each for name, each in rows.items() if name and len(each)}

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns `int32[batch, context]` for both `x` and `y`."""
        shape = jax.ShapeDtypeStruct((self.batch_size, self.context), np.int32)
        return {"x": shape, "y": shape}

    def to_rows(self) -> ArrayDataset:
        """Returns the text as disjoint windows, which can be dealt out and counted."""
        text = join_sequences(self.sources.values())
        count = (len(text) - 1) // self.context
        arrays: dict[str, Any] = {}
        for shift, (name, held_out) in enumerate(self.held_out().items()):
            own = text[shift : shift + count * self.context]
            arrays[name] = _Windows(
                TokenSequence([*own.spans, held_out.astype(np.int32).ravel()]),
                self.context,
                self.num_classes,
            )
        train, rest = np.split(np.arange(len(arrays["x"])), [count])
        make = (
            functools.partial(_RemoteRows, text=text)
            if text.is_remote
            else ArrayDataset
        )
        return make(
            arrays=arrays,
            train_rows=train,
            held_out_rows=rest,
            batch_size=self.batch_size,
            seed=self.seed,
            num_classes=self.num_classes,
            fingerprint=self.fingerprint,
            separator=self.separator,
        )

    @functools.cached_property
    def _read_ahead(self) -> ReadAhead:
        return ReadAhead(
            texts=[*self.sources.values()],
            find_windows=self.order.find_windows,
            length=self.context + 1,
            num_classes=self.num_classes,
            epoch_steps=self.num_examples // self.batch_size,
        )

    @functools.cached_property
    def _held_out_windows(self) -> dict[str, NDArray[np.int32]]:
        windows = {}
        for name, text in self.held_out_texts.items():
            count = max(0, (len(text) - 1) // self.context)
            chosen = np.linspace(0, count - 1, min(count, MAX_HELD_OUT_WINDOWS))
            starts = chosen.astype(np.int64) * self.context
            windows[name] = read_windows(
                text, starts, self.context + 1, self.num_classes
            )
        return windows


def _make_batch(tokens: NDArray[np.int32]) -> Batch:
    return {"x": tokens[:, :-1], "y": tokens[:, 1:]}


@dataclasses.dataclass(frozen=True)
class _Windows:
    """An array with one window in each row, whose rows are read on demand."""

    tokens: TokenSequence
    context: int
    num_classes: int

    def __len__(self) -> int:
        return len(self.tokens) // self.context

    def __getitem__(self, rows: Integers) -> NDArray[np.int32]:
        starts = rows * self.context
        return read_windows(self.tokens, starts, self.context, self.num_classes)


@dataclasses.dataclass(frozen=True, eq=False)
class _RemoteRows(ArrayDataset):
    """The rows of a `text` in a bucket. It is read ahead, and once for `x` and `y`."""

    text: TokenSequence = dataclasses.field(kw_only=True)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        return _make_batch(self._read_ahead.read(step, rows))

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        return make_batch_shapes(self._read(self.train_rows[:0]), self.batch_size)

    @functools.cached_property
    def _read_ahead(self) -> ReadAhead:
        context = self.example_shapes()["x"].shape[1]

        def find_windows(step: int) -> tuple[Integers, Integers]:
            return np.zeros(self.batch_size, np.int64), self.find_rows(step) * context

        return ReadAhead(
            texts=[self.text],
            find_windows=find_windows,
            length=context + 1,
            num_classes=self.num_classes or 0,
            epoch_steps=self.num_examples // self.batch_size,
        )
