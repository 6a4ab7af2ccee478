"""Confidential data leaves loopback without encryption only if the scheme says so."""

import json
import shutil

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.actors.launch import launch_islands
from diamond.runtime.assembly.loading import recall_run
from diamond.runtime.assembly.network_trust import check_peers
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.processes.peers import CoordinatedPeers
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.runs import mark_inputs
from tests.runtime.base.processes.stores import Texts, in_threads

SITES = "model mlp { }\nmesh { site = 2 }\nreplicas over site { }\n"
PUBLIC = SITES + "data digits { }\n"
SCHEMES = {
    "`features`": "model mlp { }\nmesh { party = 2 }\n"
    "parallelism { features over party }\n"
    'data table { files = "{party}.csv"; key = id; target = y }\n',
    "own files": SITES + 'data arrays { file = "{site}.npz"; partition = files }\n',
    "`privacy`": PUBLIC + "train { privacy = private(epsilon = 3) }\n",
    "policy": PUBLIC + "policy { every = 1 }\n",
}


def list_refusals(text, start, *, is_exposed=True):
    scheme, store = load_text(text)[0], Texts()

    def try_start(rank):
        peers = CoordinatedPeers(store, rank, 2)
        peers.is_exposed = is_exposed
        try:
            start(scheme, peers)
        except SetupError as error:
            return str(error)
        return ""

    return in_threads(2, try_start)


def check(scheme, peers):
    check_peers(scheme, peers, (), None)


@pytest.mark.parametrize("cause", SCHEMES)
def test_a_run_is_refused_before_it_opens_its_data(tmp_path, cause):
    def start(scheme, peers):
        open_session(scheme, tmp_path, peers=peers)

    for refusal in list_refusals(SCHEMES[cause], start):
        assert cause in refusal and "`trusted_network = true`" in refusal


@pytest.mark.parametrize("cause", SCHEMES)
def test_loopback_and_a_trusted_network_are_accepted(cause):
    assert not any(list_refusals(SCHEMES[cause], check, is_exposed=False))
    trusted = SCHEMES[cause] + "hardware { trusted_network = true }"
    assert not any(list_refusals(str(load_text(trusted)[0]), check))


def test_one_sites_own_policy_stops_all():
    def check_with_policy(scheme, peers):
        check_peers(scheme, peers, [Policy()] * peers.rank, None)

    assert not any(list_refusals(PUBLIC, check))
    first, second = list_refusals(PUBLIC, check_with_policy)
    assert first and "trusted_network" in second


@pytest.mark.parametrize(("number", "is_trusted"), [(7, True), (8, False)])
def test_an_earlier_run_keeps_its_trust(tmp_path, number, is_trusted):
    def resume(scheme, peers):
        options = ReadOptions(tmp_path)
        _, rules = recall_run(scheme, options, tmp_path, peers, has_own_model=False)
        # This outlasts the earlier checkpoints.
        assert bool(mark_inputs(rules)) == is_trusted
        check_peers(scheme, peers, (), tmp_path)

    (tmp_path / "inputs.json").write_text(json.dumps({"format": number}))
    _, refusal = list_refusals(SCHEMES["policy"], resume)
    assert not refusal if is_trusted else "trusted_network" in refusal
    distrusting = SCHEMES["policy"] + "hardware { trusted_network = false }"
    assert all(list_refusals(distrusting, lambda *x: check_peers(*x, (), tmp_path)))


def test_ray_without_tls_is_refused_before_it_starts_a_worker(tmp_path):
    np.savez(tmp_path / "0.npz", x=np.ones((400, 2)), y=np.arange(400) % 2)
    shutil.copy(tmp_path / "0.npz", tmp_path / "1.npz")
    with pytest.raises(SetupError, match=r"RAY_USE_TLS=1, or set `trusted_network"):
        launch_islands(
            load_text(SCHEMES["own files"])[0],
            None,
            NoProgress(),
            root=tmp_path,
            run_dir=tmp_path / "run",
            min_members=1,
            num_spares=0,
            max_restarts=0,
            is_unencrypted=True,
        )
