"""What a site's scan says of its targets."""

import pytest

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables.open import scan_table
from diamond.runtime.extensions.tables.sites.agreement import disclose
from diamond.runtime.failures import DataError


def list_sent_targets(folder, targets, loss):
    rows = (f"{i},{y}" for i, y in enumerate(targets * 10))
    (folder / "a.csv").write_text("\n".join(["x,y", *rows]))
    table = scan_table(Table(files="a.csv", target="y"), ReadOptions(folder, loss=loss))
    return [target for target, _ in disclose(table).stats.target_counts]


@pytest.mark.parametrize("targets", [[36.6], [36.6, 37], [36.6, 37, 38]])
def test_no_measurement_is_sent_as_a_class(tmp_path, targets):
    with pytest.raises(DataError, match="not a class index"):
        list_sent_targets(tmp_path, targets, CrossEntropy())


@pytest.mark.parametrize(
    ("targets", "loss"),
    [
        ([2], BinaryCrossEntropy()),
        ([1.5, 2.5], BinaryCrossEntropy()),
        ([7], CrossEntropy()),
        ([-1], CrossEntropy(ignore=-1)),
    ],
)
def test_a_site_may_lack_classes_that_others_have(tmp_path, targets, loss):
    assert list_sent_targets(tmp_path, targets, loss) == targets
