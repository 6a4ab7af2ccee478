"""Restarts a pipeline's epoch count at the step where its dataset was changed.

Under `--change`, the coordinator has the data described again. If that differs, the
run's description gets the step from which training goes on, and so all machines derive
the same length and the same batches from it.
"""

from dataclasses import replace

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary import Epochs, Scheme
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.place import Place
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.tasks.lengths import convert_lengths
from diamond.runtime.core.training.session import Session

# Below this share of its peak, a learning rate counts as decayed.
DECAYED_SHARE = 0.1
NUM_SAMPLED_RATES = 20


def count_epochs_from(first_step: int, scheme: Scheme, data: Dataset) -> Scheme:
    """Returns the scheme with a length in epochs as the step at which they end."""
    if not (first_step and isinstance(scheme.train.steps, Epochs)):
        return scheme
    steps = first_step + convert_lengths(scheme, data).train.steps
    return replace(scheme, train=replace(scheme.train, steps=steps))


def begin_epoch_at(first_step: int, data: Dataset, place: Place) -> Dataset:
    """Moves the batches of shuffled rows, so that an epoch begins at `first_step`.

    The end of one epoch and the start of the next would miss up to a quarter of them.
    """
    if isinstance(data, SiteDataset):
        sites = data.datasets.items()
        moved = {site: begin_epoch_at(first_step, x, place) for site, x in sites}
        return replace(data, datasets=moved)
    if not isinstance(data, ArrayDataset):
        return data
    rest_of_epoch = -first_step * data.batch_size % data.num_examples
    return replace(data, row_offset=place.since(first_step).row_offset + rest_of_epoch)


def report_new_data(session: Session, first_step: int, note: NoteFn) -> None:
    """Says how long the new data is trained on, and warns if the rate has decayed."""
    last_step = session.scheme.train.steps
    length = format_count(last_step - first_step, "step")
    note(f"the run goes on with other data for {length}, up to step {last_step:,}")
    if (read_rate := session.make_rate_reader()) is None:
        return

    def find_peak(start: int, stop: int) -> float:
        stride = (stop - start) // NUM_SAMPLED_RATES + 1
        return max(map(read_rate, range(start, stop, stride)))

    rate = find_peak(first_step, last_step)
    if rate < DECAYED_SHARE * find_peak(0, first_step):
        warning = (
            f"the schedule of `lr` counts from step 0 and has decayed to {rate:.2g}, "
            "so little of the new data will be learned: stop, set a constant `lr`, and "
            "serve with --change again"
        )
        note(as_warning(warning))
