"""The tables that `cox`, `kaplan_meier` and `describe` accept."""

import pytest

from diamond.dsl.legality.survival import check_survival
from diamond.dsl.vocabulary import Cox, Describe, KaplanMeier, Linear, Scheme, Table

CURVES = KaplanMeier(every=30, until=900)


@pytest.mark.parametrize(
    ("model", "settings", "message"),
    [
        (Cox(also=(CURVES, Describe())), {"event": None}, "`cox` needs an `event`"),
        (Cox(also=(CURVES, CURVES)), {}, "a second `kaplan_meier`"),
        (Linear(also=(CURVES,)), {}, "needs times"),
        (KaplanMeier(every=30, until=5), {}, "1 to 20,000 times `every`"),
        (KaplanMeier(every=1e-9, until=5), {}, "1 to 20,000 times `every`"),
        (CURVES, {"weight": "w"}, "with a `weight`"),
        (Describe(quartiles=True), {"weight": "w"}, "`quartiles` cannot be used"),
        (Cox(also=(Describe(),)), {"missing": "mean"}, "imputed values"),
    ],
)
def test_what_would_mislead_is_refused(model, settings, message):
    table = Table("rows.csv", "days", **{"event": "died"} | settings)
    [finding] = check_survival(Scheme("trial", model=model, data=table))
    assert message in finding.message
