"""Groups a dataset's rows by person, for user-level differential privacy.

Differential privacy protects whatever a run counts, deals to sites, samples and clips
as one example. If a table's `group` column says whose row each is, that should be the
person. So each person is represented by one of their rows, and all code that handles
training examples by index then handles persons. Only a private step asks for the other
rows, through `choose_rows`.
"""

import dataclasses
import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import check_batch_size
from diamond.runtime.core.data.sampling import Integers


@dataclasses.dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class PersonDataset(ArrayDataset):
    """An `ArrayDataset` whose `train_rows` are the first row of each person.

    Its `held_out_rows` are still all rows that are held out.

    Attributes:
        ids: For each row, a hash of its person's ID.
        owners: For each row, the index of its person's first row.
        by_owner: The indices of all rows, in the order of `owners`.
    """

    ids: NDArray[np.float64]
    owners: Integers
    by_owner: Integers

    def __post_init__(self) -> None:
        note = ", which are the persons of `group` unless `privacy` has `unit = row`"
        check_batch_size(self.batch_size, self.num_examples, note)

    def choose_rows(
        self, persons: Integers, count: int, uniform: NDArray[Any]
    ) -> Integers:
        """Returns `count` rows of each person, as one list.

        The rows are evenly spaced among the person's own, from an offset that `uniform`
        gives as a number in [0, 1). Each of a person's rows is thus equally likely, and
        one is repeated only if the person has fewer than `count`. The work does not
        depend on how many rows a person has.
        """
        find = functools.partial(
            np.searchsorted, self.owners, persons[:, None], sorter=self.by_owner
        )
        start, stop = find("left"), find("right")
        places = (uniform[:, None] + np.arange(count)) / count * (stop - start)
        # Rounding could otherwise reach the first row of the next person.
        chosen = np.minimum(start + places.astype(np.int64), stop - 1)
        return np.ravel(self.by_owner[chosen])


def group_by_person(data: ArrayDataset, ids: NDArray[np.float64]) -> PersonDataset:
    """Returns a dataset of persons, given each row's ID as a hash of 48 bits."""
    is_train = np.zeros(len(ids), bool)
    is_train[data.train_rows] = True
    # A separate file of held-out rows may have a person who is also trained on. Those
    # rows get an owner of their own, so that no step reads them.
    _, first, index = np.unique(
        2 * ids + is_train, return_index=True, return_inverse=True
    )
    owners = first[index]
    fields = {x.name: getattr(data, x.name) for x in dataclasses.fields(data) if x.init}
    fields["train_rows"] = np.unique(owners[is_train])
    by_owner = np.argsort(owners, kind="stable")
    return PersonDataset(**fields, ids=ids, owners=owners, by_owner=by_owner)
