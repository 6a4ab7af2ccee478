"""Offsets, clusters and further passes reach a regression from the sites' files."""

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.vocabulary import Policy
from diamond.runtime.inference.sums import SumsPredictor
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.regressions import Study, study
from tests.helpers.studies import Consortium

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fp64")]
INDICES = np.arange(400)
X = np.random.default_rng(0).normal(size=(400, 1))
YEARS, HOMES = 1.0 + INDICES % 3, INDICES // 5
COUNTS = np.random.default_rng(1).poisson(YEARS * np.exp(X[:, 0] - 1)) * 1.0


@pytest.mark.parametrize(
    ("model", "data", "y", "roles"),
    [
        (
            "poisson { errors = clustered }",
            "exposure = years; group = home",
            COUNTS,
            {"offset": np.log(YEARS), "cluster": HOMES},
        ),
        (
            "logistic { firth = true; auroc = true; baseline = 1 }",
            "offset = years",
            1 * (COUNTS > 0),
            {"offset": YEARS},
        ),
    ],
    ids=["poisson", "logistic"],
)
def test_served_sites_get_the_pooled_table(
    tmp_path, monkeypatch, model, data, y, roles
):
    text = f"""
        model {model}
        data table {{
          files = "part{{site}}.csv"; partition = files; held_out = 0.0
          target = y; inputs = [x]; {data}
        }}
        mesh {{ site = 4 }}
        replicas over site {{ }}
    """
    consortium = Consortium(tmp_path, text, monkeypatch)
    for site, rows in enumerate(np.split(np.c_[X, YEARS, HOMES, y], 4)):
        path = tmp_path / f"site{site}" / f"part{site}.csv"
        np.savetxt(path, rows, "%.17g", ",", header="x,years,home,y", comments="")
    consortium.train(Policy(rows=3))
    run = read_run(consortium.run_dir)
    fitted, pooled = SumsPredictor(run), study(run.scheme.model, X, y, roles=roles)
    served = Study(fitted.model, fitted.params, [])
    for key in ("coefficient", "standard_error"):
        np.testing.assert_allclose(served.column(key), pooled.column(key), rtol=1e-8)
    assert served.measures["aic"] == pytest.approx(pooled.measures["aic"])
    assert served.measures.keys() == pooled.measures.keys()


def test_the_held_out_loss_has_the_offset_and_the_whitened_columns():
    x, roles = (2012 + 4 * X) ** [1, 2, 3], {"offset": np.log(YEARS)}
    ours = study(diamond.Poisson(), x, COUNTS, roles=roles)
    with jax.enable_x64(True):
        metrics = jax.jit(ours.model.measure)(
            ours.params, {"x": x, "y": COUNTS} | roles
        )
    assert 2 * np.array(metrics["loss"]).sum() == pytest.approx(
        ours.measures["deviance"]
    )
