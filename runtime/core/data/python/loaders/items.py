"""Makes batches of arrays from what a loader yields, either batches or examples."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from diamond.compiler.program.batches import count_examples
from diamond.compiler.step.batch_tree import Template, flatten_batch, make_template
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.dataset import Batch, concat_batches
from diamond.runtime.core.data.python.loaders.cursor import Cursor
from diamond.runtime.core.data.python.user_arrays import (
    Forms,
    convert_columns,
    make_forms,
)
from diamond.runtime.core.data.python.user_rows import make_example_template

# Held-out data is kept in memory, so a loader that exceeds this is taken as endless.
MAX_HELD_OUT_ITEMS = 100_000
MAX_HELD_OUT_BYTES = 2**31
# A new run reads this many batches in advance, to see how many of them are short.
NUM_SAMPLED_BATCHES = 32


@dataclass
class Items:
    """The form of a loader's items.

    Attributes:
        template: The structure of an item, before padding.
        forms: How to read its arrays.
        are_batches: Whether an item is a batch, and not an example.
        warns: Whether the next short batch gets a warning.
    """

    template: Template
    forms: Forms
    are_batches: bool
    warns: bool = True

    @classmethod
    def like(cls, item: Any, pad_to: Any, *, are_batches: bool) -> Items:
        """Returns the form that `item` has."""
        template = make_template(item) if are_batches else make_example_template(item)
        columns = flatten_batch(template, item) if are_batches else {}
        return cls(template, make_forms(template, pad_to, columns), are_batches)

    def convert(self, items: Sequence[Any]) -> Batch:
        """Joins items to new arrays, since a loader may reuse the memory of its own."""
        flat = [flatten_batch(self.template, item, "an item") for item in items]
        if self.are_batches:
            return concat_batches([convert_columns(x, self.forms) for x in flat])
        columns = {name: [example[name] for example in flat] for name in flat[0]}
        return convert_columns(columns, self.forms)

    def read_batch(self, num_rows: int, cursor: Cursor) -> Batch:
        """Returns the next `num_rows` examples, or the next batch that is not short."""
        if not self.are_batches:
            return self.convert([next(cursor) for _ in range(num_rows)])
        last_epoch = cursor.epoch + 1
        while count_examples(batch := self.convert([next(cursor)])) < num_rows:
            if cursor.epoch > last_epoch:
                raise ValueError(f"a whole epoch has no batch of {num_rows} examples")
            # A state that has lost a shuffle buffer makes a short batch by itself.
            if self.warns and not cursor.is_tentative:
                self.warns = False
                warn_user(
                    f"the loader's batches with fewer than {num_rows} examples are "
                    "left out, since all steps have one shape: have it drop or fill "
                    "them, or yield single examples and pass `batch`"
                )
        return batch

    def estimate_lost_share(self, num_rows: int, cursor: Cursor) -> float:
        """Returns the share of the next examples that `read_batch` would leave out.

        A short last batch of an epoch is usual, and does not count as lost.
        """
        sizes: list[int] = []
        epoch = cursor.epoch
        while len(sizes) <= NUM_SAMPLED_BATCHES:
            item = next(cursor)
            if cursor.epoch != epoch:
                break
            sizes.append(count_examples(self.convert([item])))
        return sum(size for size in sizes[:-1] if size < num_rows) / max(sum(sizes), 1)

    def read_held_out(self, loader: Any) -> Batch:
        """Reads all items of a loader that ends, and that needs no state."""
        parts, num_bytes = [], 0
        for item in itertools.islice(loader, MAX_HELD_OUT_ITEMS + 1):
            parts.append(self.convert([item]))
            num_bytes += sum(array.nbytes for array in parts[-1].values())
            if len(parts) > MAX_HELD_OUT_ITEMS or num_bytes > MAX_HELD_OUT_BYTES:
                raise ValueError(
                    f"it has not ended after {len(parts):,} items, and is kept in "
                    "memory: pass a part of it, as with `itertools.islice`"
                )
        if not parts:
            raise ValueError("it is empty, or an iterator that has been used up")
        return concat_batches(parts)
