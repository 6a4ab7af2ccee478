"""A site may change its files only while it is known not to have trained on them."""

import numpy as np

from diamond.runtime.core.checkpoints.store import CheckpointStore
from diamond.runtime.federation.state.site_store import HISTORY, is_untrained


def test_a_damaged_checkpoint_may_have_been_trained(tmp_path):
    store, state = CheckpointStore(tmp_path), {"w": np.zeros(1)}
    store.save(1, state, {})
    assert is_untrained(store)
    trained = store.save(2, state, {HISTORY: "a"})
    assert not is_untrained(store)
    (trained / "MANIFEST.json").write_text("{}")
    assert not is_untrained(store)
