"""`predict` refuses a number beyond a table that went by rows, as training does."""

import functools

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.failures import DataError
from diamond.runtime.inference import predict


class Rater(nnx.Module):
    def __init__(self, rngs):
        self.users = nnx.Embed(10, 2, rngs=rngs)

    def __call__(self, x):
        return self.users(x[:, 0])


@pytest.mark.fast_cases("device")
@pytest.mark.parametrize("store", ["device", "host"])
def test_a_row_beyond_the_table_is_named(tmp_path, monkeypatch, capsys, store):
    text = f"""
        train {{ steps = 1; optimizer = sgd(lr = 0.1) }}
        mesh {{ host = 1 }}
        parallelism {{ rows(store = {store}) over host }}
    """
    x = np.array([[0], [9], [-10], [4]])
    data = diamond.dataset({"x": x, "y": x[:, 0] % 2}, batch=2, held_out=0, classes=2)
    diamond.run(load_text(text)[0], tmp_path, model=Rater, data=data, progress=False)
    monkeypatch.setattr(predict, "BATCH_SIZE", 2)
    apply = functools.partial(diamond.predict, tmp_path, model=Rater)
    assert np.isfinite(apply(x)["probabilities"]).all()
    for row in (10, -11):
        x[-1] = row
        with pytest.raises(DataError, match=f"row {row} of `users/embedding`"):
            apply(x)
    with pytest.raises(DataError, match="row -11 of `users/embedding`"):
        apply({"x": x}, forward=lambda model, batch: model(batch["x"]))
    # The check cannot follow a look-up under `vmap`.
    apply({"x": x}, forward=lambda m, b: jax.vmap(m)(b["x"][:, None])[:, 0])
    assert "1 of 4 outputs are NaN" in capsys.readouterr().err
