"""Defines `Rules`: what a resumed run's weights demand of its readers and its arrays.

A new run has the defaults. `upgrade/runs.py` chooses the rules of a stored one.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from diamond.dsl.vocabulary.base.arguments import Unlisted
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.core.data.place import Place


class KeptRoles(NamedTuple):
    """The roles of the arrays of a user's model, which the stored state fits.

    Attributes:
        stored: Those in the last checkpoint, which replace what a trace finds today.
        guess: `(roles, dims) -> roles`, for a run that has read none from a trace. It
            gets those that the names suggest, and the names of the dims by path.
    """

    stored: Mapping[str, Any] = {}
    guess: Callable[[Any, Any], Any] | None = None


NEW_RUN = KeptRoles()


class Rules(NamedTuple):
    """The ways in which a run departs from a new one.

    Attributes:
        place: Where in its data the run goes on.
        began_in: The earlier format in which it began, which only `upgrade/` reads.
        encoding: That of a table which is not Unicode, unless the scheme names one.
        widens_integers: Booleans and narrow integers become 32-bit integers.
        reads_raw_images: Pixels of more than 8 bits are clipped at 255, and
            transparency is ignored. Any subfolder may be taken for a class, even
            `train`, `val` or the thumbnail folder `@eaDir`.
        guesses_types: pyarrow guesses the type of each column in each file of a table,
            so `01` is 1, and a column without a name is an input.
        lacks_cohorts: In learning by sums, the values of a categorical column sort as
            text, and a row without a value counts as having the first in that order.
            The columns' means ignore the rows' weights.
        misreads_cells: A column of Stata, SPSS or SAS gives its codes as numbers, even
            if their labels are other numbers. A file of Stata 13 or older is read as
            Windows-1252. A number in single precision keeps its rounding error when it
            is converted to another unit or read as a time of survival, and a closing
            row of means is an example.
        misreads_configs: Some keys in the `config.json` of a pretrained model are
            ignored, and the model's files are not checked.
        omits_first_tokens: A document lacks the tokens that its tokenizer puts first.
        holds_fp32: Frozen parameters stay in fp32 under `precision = bf16`.
        is_unpadded: `zero` and `tensor` keep a parameter whole if their devices divide
            no dim of it. The state of rules and codecs is stored in that layout.
        roles: What the arrays of a user's model are.
    """

    place: Place = Place()
    began_in: int | None = None
    encoding: str | None = None
    widens_integers: bool = False
    reads_raw_images: bool = False
    guesses_types: bool = False
    lacks_cohorts: bool = False
    misreads_cells: bool = False
    misreads_configs: bool = False
    omits_first_tokens: bool = False
    holds_fp32: bool = False
    is_unpadded: bool = False
    roles: KeptRoles = NEW_RUN


CURRENT = Rules()


def unset_empty_inputs[T](config: T, model: object) -> T:
    """Makes a table's `inputs = []` mean all columns, if the model has gradients."""
    has_gradients = find_regime(model).has_gradients
    if has_gradients and isinstance(config, Table) and config.inputs == ():
        return replace(config, inputs=Unlisted())
    return config
