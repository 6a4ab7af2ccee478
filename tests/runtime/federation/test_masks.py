"""What a mock coordinator learns from masked sites, and what it cannot make them do."""

from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.stats import chisquare

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.actors.protocol import Saved
from diamond.runtime.actors.rounds.protocol import (
    Contribute,
    Instruction,
    ShareState,
    Train,
)
from diamond.runtime.base.storage.masks import name_roster
from diamond.runtime.core.data.sites.dataset import SiteCounts, SiteDataset
from diamond.runtime.extensions.policy.enforcement import check_enforceable
from diamond.runtime.extensions.tables.scans import to_scan
from diamond.runtime.extensions.tables.sites import moments
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.federation.messages.protocol import (
    Gathered,
    MetricSums,
    PolicyError,
    SiteDone,
    SiteReady,
    Summary,
)
from diamond.runtime.federation.network import certificates
from diamond.runtime.federation.replicas.masks.keys import Masker
from diamond.runtime.federation.replicas.masks.numbers import decode_numbers
from diamond.runtime.federation.replicas.masks.tags import CHUNK
from diamond.runtime.federation.site.replicas.masking import (
    DescribingLink,
    MaskedLink,
    SiteMasks,
)
from tests.helpers.wire import deliver as deliver_to_site

SCHEME = """mesh { site = 3 }
replicas over site { centralization = allreduce(masked = true, weights = examples) }
data digits { batch = 12; partition = even }"""
SUM = ("all-reduce", False, ())


def make_key():
    return certificates.encode_key(certificates.generate_key())


class Site:
    """A `MaskedLink`, with the coordinator's end of its connection."""

    def __init__(self, index, key, seals, folder):
        self.index, self.key, self.folder = index, key, folder / str(index)
        self.seals = seals
        self.folder.mkdir()
        self.histories, self.asked = [], []
        self.restart()

    def restart(self, *policies, held_out=5):
        self.inbox, self.sent = deque(), []
        self.wire = SimpleNamespace(send=self.sent.append, receive=self.inbox.popleft)
        identity = SimpleNamespace(site=self.index, key=self.key)
        own = load_text(SCHEME)[0], "run", self.folder, policies
        self.masks = SiteMasks(identity, *own, self.asked.append, print)
        self.masks.seals = self.seals
        study = SimpleNamespace(num_sites=3, digest="scheme", sum_names=["loss"])
        data = SiteDataset({}, 3 * (SiteCounts(9, held_out, {}),), None, None)
        study.session = SimpleNamespace(data=data)
        models = SimpleNamespace(list_histories=lambda: self.histories)
        self.link = MaskedLink(self.wire, self.masks, study, models)

    def ready(self):
        self.send(SiteReady(self.histories, "scheme", [1.0, 0.0], []))
        return self.sent[-2].offer

    def send(self, message):
        self.link.send(message)
        return self.sent[-1].arrays

    def contribute(self, *arrays, op=SUM):
        return self.send(Contribute(1, True, (op,) * len(arrays), arrays))

    def get(self, header, *arrays):
        self.inbox.append(deliver_to_site(RawMessage(header, arrays)))
        return self.link.receive().arrays

    def instruct(self, step=0, batch=0, **changes):
        given = Instruction(
            group=(0, 1, 2), step=step, shard_ids=(3 * batch + self.index,)
        )
        self.get(Train(given, history="h").header | changes)


@pytest.fixture
def sites(tmp_path):
    keys = [make_key() for _ in range(3)]
    maskers = [Masker(key, index, "run", 0) for index, key in enumerate(keys)]
    maskers[0].accept([masker.offer for masker in maskers], 3)
    return [Site(*each, maskers[0].seal(), tmp_path) for each in enumerate(keys)]


def start(sites, step=0):
    keys = [site.ready() for site in sites]
    for site in sites:
        site.instruct(step, keys=keys)
    return keys


def add(messages):
    return [np.sum(x, axis=0, dtype=x[0].dtype) for x in zip(*messages, strict=True)]


def exchange(sites, values=(1, 2, 3)):
    """Returns what each site has sent, and the totals, which are not delivered yet."""
    sent = [x.contribute(np.full(8, values[x.index], np.uint32)) for x in sites]
    return sent, add(sent)


def deliver(sites, totals):
    return [site.get({"kind": "results"}, *totals)[0][0] for site in sites]


def test_the_masks_cancel_in_every_type_and_hide_the_carries(sites):
    start(sites)
    rng = np.random.default_rng(0)
    plain = [
        [rng.integers(0, 256, (2, 50)).astype(t) for t in ("u1", "u2", "u4")]
        + [rng.integers(1 - 2**24, 2**24, (2000, 4), np.int32) * np.int32([1, 1, 1, 0])]
        for _ in sites
    ]
    sent = [site.contribute(*own) for site, own in zip(sites, plain, strict=True)]
    *totals, limbs, _ = add(sent)
    *expected, wide = add(plain)
    np.testing.assert_equal(totals, expected)
    assert decode_numbers(limbs) == decode_numbers(wide)
    for own in sent:
        counts = np.bincount(((own[3] + 2**23) >> 20).ravel())
        assert len(counts) == 16
        assert chisquare(counts).pvalue > 1e-9


def test_no_mask_occurs_twice_in_a_run_or_across_restarts(sites):
    masks = []
    for _ in range(2):
        for _ in range(2):  # A rollback repeats the very same round.
            start(sites)
            for _ in range(2):
                masks += [sent[0].tobytes() for sent in exchange(sites, (0, 0, 0))[0]]
        for site in sites:
            site.restart()
    assert len(set(masks)) == len(masks) == 24
    assert [len(site.asked) for site in sites] == [1, 1, 1]


def test_a_swapped_key_stops_the_site(sites):
    keys = start(sites)
    forged = Masker(make_key(), 2, "run", 1).offer
    swaps = {
        "has agreed to " + name_roster(keys): lambda keys: forged,
        "site 2 has not signed": lambda keys: [keys[2][0], *forged[1:]],
        "2 has not signed": lambda keys: [*keys[2][:2], "0", keys[2][3]],
        "a key used twice": lambda keys: keys[1],
        "without all sites' keys": lambda keys: None,
    }
    for message, swap in swaps.items():
        sites[0].restart()
        keys = [site.ready() for site in sites]
        with pytest.raises(PolicyError, match=message):
            sites[0].instruct(keys=[*keys[:2], swap(keys)])


def test_a_policy_pins_the_code_before_the_first_sum(sites):
    code = name_roster([site.ready() for site in sites])
    sites[0].restart(Policy(roster=code))
    start(sites)
    assert not sites[0].asked
    assert code in sites[1].asked[0]
    sites[0].restart(Policy(roster="aaaa-" * 6 + "aa"))
    with pytest.raises(PolicyError, match=f"have the code {code}"):
        start(sites)


def test_a_sum_without_a_site_is_noise_and_stops_the_others(sites):
    start(sites)
    sent, _ = exchange(sites)
    assert (add(sent[:2])[0] != 3).all()
    with pytest.raises(PolicyError, match="is not the sum"):
        deliver(sites, add(sent[:2]))


def contribute_each_type(sites):
    """Returns the totals of codes and limbs of both signs, in more than one chunk."""
    start(sites)
    rng, sent = np.random.default_rng(0), []
    for site in sites:
        codes = rng.integers(-40, 40, CHUNK + 5)
        limbs = rng.integers(1 - 2**24, 2**24, (3, 24), np.int32)
        limbs[:, -1] = 0, -1, 2**24 - 2
        sent.append(site.contribute(*map(codes.astype, ("u1", "u2", "u4")), limbs))
    return add(sent)


def test_true_totals_are_accepted_in_any_form_of_their_limbs(sites):
    totals = contribute_each_type(sites)
    first = sites[0].get({"kind": "results"}, *totals)
    totals[3][0, :2] += [2**24, -1]
    np.testing.assert_equal(sites[1].get({"kind": "results"}, *totals), first)


# The top bit would pass half of all checks that wrap around as the values do.
@pytest.mark.parametrize(
    ("array", "place", "bit"),
    [
        (0, 0, 7),
        (1, CHUNK, 15),
        (2, -1, 31),
        (2, 0, 0),
        (3, 0, 0),
        (3, -1, 23),
        (4, 0, 0),
    ],
)
def test_a_total_that_is_falsified_for_all_sites_alike_stops_them(
    sites, array, place, bit
):
    totals = contribute_each_type(sites)
    totals[array].reshape(-1)[place] ^= 1 << bit
    for site in sites:
        with pytest.raises(PolicyError, match="is not the sum"):
            site.get({"kind": "results"}, *totals)


def test_totals_cannot_be_scaled_moved_or_replayed_with_their_tag(sites):
    earlier = contribute_each_type(sites)
    totals = contribute_each_type(sites)
    moved = [np.roll(totals[0], 1), *totals[1:]]
    for site, false in zip(
        sites, ([2 * x for x in totals], moved, earlier), strict=True
    ):
        with pytest.raises(PolicyError, match="is not the sum"):
            site.get({"kind": "results"}, *false)


@pytest.mark.parametrize(
    ("policies", "held_out", "givers"),
    [
        ([{"sites": 3}] * 3, (5, 5, 5), [0, 1, 2]),
        ([{"sites": 2}, {}, {}], (5, 0, 0), []),
        ([{"sites": 2}, {"epsilon": 1.0}, {"epsilon": 1.0}], (5, 5, 5), []),
        ([{"sites": 3}, {"sites": 2}, {}], (5, 5, 0), []),
        ([{"sites": 3}, {"sites": 2}, {}], (0, 5, 5), [1, 2]),
        ([{"sites": 3}, {}, {}], (5, 5, 0), [1]),
    ],
)
def test_metrics_leave_only_among_as_many_sites_as_a_policy_asks_for(
    sites, policies, held_out, givers
):
    for site, policy, count in zip(sites, policies, held_out, strict=True):
        site.restart(Policy(**policy), held_out=count)
    start(sites)
    sent = []
    for site, policy, count in zip(sites, policies, held_out, strict=True):
        value = 2**site.index if count and "epsilon" not in policy else 0
        sums, bins = {"loss": value} if value else {}, np.full(2, value, np.uint32)
        sent.append(site.send(MetricSums(4, count, sums, [bins])))
        assert site.sent[-1].header["count"] == 5 * (site.index in givers)
    numbers, bins = add(sent)
    assert [*decode_numbers(numbers), *bins] == 3 * [sum(2**x for x in givers)]


def tell_other_results(sites):
    """A site that works with the coordinator can make the tag of any total."""
    _, (total, tag) = exchange(sites)
    assert deliver(sites[1:], [total, tag]) == [6, 6]
    tag = sites[2].link._masker._make_tag([total + 1], adds_pad=True)
    deliver(sites[:1], [total + 1, tag])


def tell_other_results_before_a_restart(sites):
    tell_other_results(sites)
    for site in sites:
        site.instruct(4, saves=True)
        site.histories.append([4, "h"])
        site.send(Saved(4))
        site.restart()
    start(sites, 4)


def tell_other_batches(sites):
    for site in sites:
        site.instruct(batch=site.index == 0)


def tell_other_counts(sites):
    for site in sites:
        link = DescribingLink(site.wire, site.masks)
        site.inbox.append(Gathered([site.index == 0]))
        link.receive()


def replay_an_offer(sites):
    earlier = sites[2].ready()
    keys = [site.ready() for site in sites]
    for site in sites:
        site.instruct(keys=keys if site.index else [*keys[:2], earlier])


@pytest.mark.parametrize(
    "cheat",
    [
        tell_other_results,
        tell_other_results_before_a_restart,
        tell_other_batches,
        tell_other_counts,
        replay_an_offer,
    ],
)
def test_sites_that_were_told_different_things_sum_to_noise_and_stop(sites, cheat):
    start(sites)
    cheat(sites)
    _, (total, tags) = exchange(sites)
    assert (total != 6).all()
    for site, made_up in zip(sites, (tags, tags, 0 * tags), strict=True):
        with pytest.raises(PolicyError, match="is not the sum"):
            deliver([site], [total, made_up])


@pytest.mark.parametrize(
    "changes",
    [
        {"group": [0, 1]},
        {"sends_replica": True},
        {"sends_state": True},
        {"receives_state": True},
        {"catches_up": True},
        {"kind": "regroup"},
        {"kind": "lap", "from": [0, ""], "to": 4, "reports": True},
        {"kind": "state"},
        {"kind": "results"},
        {"shard_ids": ["x"]},
    ],
    ids=str,
)
def test_an_instruction_that_would_void_the_masks_is_refused(sites, changes):
    start(sites)
    with pytest.raises(PolicyError, match="the coordinator asked for"):
        sites[0].instruct(**changes)


def test_nothing_plain_passes_the_link(sites):
    start(sites)
    site, floats, before = sites[0], np.ones(4, np.float32), len(sites[0].sent)
    for send in (
        lambda: site.contribute(floats),
        lambda: site.contribute(np.ones(4, np.uint8), op=("all-gather", False, ())),
        lambda: site.contribute(np.ones(4, np.uint8), op=("all-reduce", True, ())),
        lambda: site.send(ShareState([floats])),
        lambda: site.send(SiteDone(None, [floats], loss=1.0)),
    ):
        with pytest.raises(PolicyError):
            send()
    with pytest.raises(RunError, match="metric of this site is not finite"):
        site.send(MetricSums(4, 1, {"loss": np.nan}))
    assert len(site.sent) == before


def test_a_made_up_count_cannot_shift_the_weights(sites):
    link = DescribingLink(sites[0].wire, sites[0].masks)
    link._asked = Summary({"counts": [[100, 5, []]]})
    sites[0].inbox.append(Gathered([{"counts": [[1, 5, []]]}]))
    with pytest.raises(PolicyError, match="another number of examples"):
        link.receive()


def make_scan(columns, names=("age", "dose")):
    count, means = len(columns), columns.mean(0)
    squares = ((columns - means) ** 2).sum(0)
    stats = [count, count, [count] * 2, [*means], [*squares], [], [], 0.0]
    return [[names, [0, 0], [], "y", False, False], stats, [[], []], [{}, {}]]


def test_moments_add_up_far_from_zero_and_show_a_site_its_other_unit():
    rows = np.random.default_rng(0).normal([1e9, 50], [1, 10], (90, 2))
    rows[60:, 1] *= 1000
    scans = [make_scan(rows[:20]), make_scan(rows[20:60, ::-1], ("dose", "age"))]
    scans.append(make_scan(rows[60:]))
    scans = list(map(to_scan, scans))
    pooled = moments.pool_stats(scans)
    np.testing.assert_allclose(pooled[2:5], make_scan(rows)[1][2:5], 1e-6)
    sums = [moments.list_sums(scan, scans[0][0]) for scan in scans]
    totals = [sum(column) for column in zip(*sums, strict=True)]
    assert dict(moments.find_unlike_columns(scans[0][0], sums[2], totals)).keys() == {
        "dose"
    }


def test_processes_without_keys_may_not_train_a_masked_scheme():
    peers = SimpleNamespace(num_processes=3)
    with pytest.raises(SetupError, match="use `diamondc serve`"):
        check_enforceable(load_text(SCHEME)[0], None, peers, ())
