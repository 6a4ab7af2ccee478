"""Whole served runs, in which some sites offer an address to their neighbors."""

import json
from collections import Counter

import numpy as np
import pytest

from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.network.peers import Port
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.network.traffic import estimate_acknowledgement_bytes
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.stages import routes
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.site_servers import find_closed_port
from tests.helpers.stages import TEXT, write_scheme
from tests.helpers.studies import PATIENCE, Consortium, kill
from tests.runtime.federation.stages.test_served_stages import (
    CASES,
    open_study,
    read_served_run,
)

pytestmark = [pytest.mark.usefixtures("fp64"), pytest.mark.slow]


def listen(study, sites, monkeypatch):
    """Has sites open a port, and returns the count of the relayed messages by topic."""

    def join(site, policy=None):
        address = f"127.0.0.1:{find_closed_port()}"
        port = Port(address, address) if site in sites else None
        return type(study).join(study, site, policy, port=port)

    def count(gateway, connection, site, header, layouts):
        relayed.update([header["topic"]] if "topic" in header else [])
        check(gateway, connection, site, header, layouts)

    relayed, check = Counter(), SiteGateway.check
    study.join = join
    monkeypatch.setattr(SiteGateway, "check", count)
    monkeypatch.setattr(routes, "START_SECONDS", PATIENCE)
    return relayed


@pytest.mark.long
def test_direct_broken_and_relayed_runs_end_with_the_same_bits(tmp_path, monkeypatch):
    def train(name, sites):
        (tmp_path / name).mkdir()
        study = open_study(tmp_path / name, monkeypatch, **CASES["tied"])
        relayed = listen(study, sites, monkeypatch)
        study.train()
        assert not any(x.count("training is interrupted") for x in study.sites)
        return study, relayed.copy()

    def lose_some(link, stream, to, message):
        if next(numbers) % 23 == 22:
            stream.end(EOFError())
        send(link, stream, to, message)

    direct, relayed = train("direct", [1, 2])
    assert not relayed
    assert direct.sites[0].count("the route to site 1 is direct") == 1
    audits = [summarize_audit(direct.site_dir(site)) for site in range(3)]
    assert audits[0]["peers"].keys() == {"site 1", "site 2"}
    assert ["listens on" in json.dumps(x["agreed"]) for x in audits] == [0, 1, 1]
    assert all(len(x["posted_by"]) == 3 for x in read_served_run(direct).select("met"))
    plain, all_messages = train("relayed", [])
    numbers, send = iter(range(10**6)), MeteredLink.send_to_peer
    monkeypatch.setattr(MeteredLink, "send_to_peer", lose_some)
    broken, relayed = train("broken", [1])
    assert relayed["activations"] and all_messages["activations"] == 24
    for study in (direct, broken):
        for name, tensor in read_run(plain.run_dir).tensors.items():
            np.testing.assert_array_equal(read_run(study.run_dir).tensors[name], tensor)


def test_replicas_are_direct_again_after_a_site_and_the_coordinator_die(
    tmp_path, monkeypatch
):
    study = open_study(
        tmp_path,
        monkeypatch,
        4,
        mesh="site = 2; stage = 2",
        more="replicas over site { consistency = local(every = 2) }",
        train="checkpoint = 2",
    )
    listen(study, [1, 2], monkeypatch)
    study.sites[2].at[3] = kill
    study.coordinator.at[5] = kill
    study.train(num_hosts=4)
    read_served_run(study).assert_equal_to_mesh()
    assert study.sites[0].count("the route to site 2 is direct") == 3
    assert study.sites[3].count("the route to site 2 is direct") == 3


def test_the_coordinator_carries_under_a_twentieth_of_small_steps(
    tmp_path, monkeypatch
):
    def count(stream, message, *prelude):
        size = stream.transfers.estimate_sent_bytes(message)
        sizes[message.kind] += size + estimate_acknowledgement_bytes(size)
        send(stream, message, *prelude)

    # A step has 1,024 tokens, and 16 values of each cross a boundary in four bits.
    text = write_scheme(
        tmp_path,
        layers=4,
        mesh="stage = 4",
        model="tied = false; boundary = bottleneck(width = 16)",
        pipeline="compression = rotated(bits = 4)",
        train="clip = 1.0; checkpoint = 100",
        steps=30,
        batch=128,
    )
    study = Consortium(tmp_path, text.replace("width = 8", "width = 32"), monkeypatch)
    (tmp_path / "site0" / "words.txt").write_text(4 * TEXT)
    relayed = listen(study, [1, 3], monkeypatch)
    sizes, send, measured = Counter(), Stream.send, {}
    monkeypatch.setattr(Stream, "send", count)
    study.sites[0].at = {5: sizes.clear, 25: lambda: measured.update(sizes)}
    study.train()
    # The two reports that are left out here go by the clock, and not by the step.
    others = measured.keys() - {"post", "confirm", "pace", "routes"}
    # Tokens, norms, headers and packets add a third to the 55 kB of the boundaries.
    assert not relayed and 55_000 < measured["post"] / 20 < 80_000
    assert sum(measured[x] for x in others) < 0.05 * measured["post"]


def test_some_pairs_may_be_direct_and_others_relayed(tmp_path, monkeypatch):
    study = open_study(tmp_path, monkeypatch, **CASES["tied"])
    relayed = listen(study, [2], monkeypatch)
    study.train()
    read_served_run(study).assert_equal_to_mesh()
    assert relayed["activations"] == 12 and not relayed["shared gradient"]
