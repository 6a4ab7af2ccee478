import pytest

from diamond.dsl.vocabulary import Link
from diamond.runtime.base.processes.peers import (
    CoordinatedPeers,
    check_same_settings,
    fail_together,
    share_links,
)
from diamond.runtime.failures import DataError, InvalidSchemeError, RunError, SetupError
from tests.runtime.base.processes.stores import Texts, in_threads

NUMBER = 3


def together(what):
    store = Texts()
    return in_threads(NUMBER, lambda rank: what(CoordinatedPeers(store, rank, NUMBER)))


def test_all_get_the_values_of_all_in_the_order_of_ranks():
    def twice(peers):
        return peers.all_gather(peers.rank), peers.all_gather([peers.rank, None])

    expected = ([0, 1, 2], [[0, None], [1, None], [2, None]])
    assert together(twice) == [expected] * NUMBER


def test_what_all_have_read_is_dropped():
    store = Texts()

    def often(rank):
        peers = CoordinatedPeers(store, rank, NUMBER)
        return [peers.all_gather(turn) for turn in range(20)]

    assert in_threads(NUMBER, often)[0] == [[turn] * NUMBER for turn in range(20)]
    assert len(store) == NUMBER


def test_the_first_one_leads():
    called = []

    def lead(peers):
        return peers.run_on_first(lambda: called.append(peers.rank) or 7)

    assert together(lead) == [7] * NUMBER
    assert called == [0]


def test_a_failure_of_the_first_one_is_that_of_all():
    def fail(peers):
        def refuse():
            raise SetupError("in use")

        peers.run_on_first(refuse)

    results = together(fail)
    assert str(results[0]) == "in use"
    assert all("process 0 on " in str(each) for each in results[1:])
    assert {type(each) for each in results} == {SetupError}


def test_an_error_of_the_first_one_fails_the_others():
    results = together(lambda peers: peers.run_on_first(lambda: [][1]))
    assert [type(each) for each in results] == [IndexError, RunError, RunError]


def test_what_only_one_process_meets_fails_all():
    def open_data(peers):
        with fail_together(peers):
            if peers.rank == 1:
                raise SetupError("no file")
        return peers.rank

    results = together(open_data)
    assert {type(each) for each in results} == {SetupError}
    assert str(results[1]) == "no file"
    assert all("process 1 on " in str(results[rank]) for rank in (0, 2))


@pytest.mark.parametrize("error", [DataError, KeyError, InvalidSchemeError])
@pytest.mark.parametrize("collective", ["fail_together", "run_on_first"])
def test_the_text_of_an_error_stays_in_its_process(collective, error):
    store, sent = Texts(), []
    put = store.put
    store.put = lambda key, value: (sent.append(value), put(key, value))

    def read(rank):
        if rank == 0:
            raise error("Doe, Jane,47,1")

    def run(rank):
        peers = CoordinatedPeers(store, rank, NUMBER)
        if collective == "run_on_first":
            peers.run_on_first(lambda: read(rank))
        with fail_together(peers):
            read(rank)

    own, *others = in_threads(NUMBER, run)
    assert "Jane" in str(own)
    assert sent
    assert "Jane" not in str([sent, others])
    assert {type(each) for each in others} == {RunError if error is KeyError else error}


def test_where_nothing_fails_all_go_on():
    def nothing(peers):
        with fail_together(peers):
            pass
        return peers.all_gather(peers.rank)

    assert together(nothing) == [[0, 1, 2]] * NUMBER


def test_processes_that_were_given_the_same_go_on():
    assert (
        together(lambda peers: check_same_settings(peers, {"a": "1"}))
        == [None] * NUMBER
    )


def test_all_take_the_links_of_the_first():
    def share(peers):
        return share_links(peers, [Link("host", 2e6, 0.03)] * (peers.rank == 0))

    assert together(share) == [(Link("host", 2e6, 0.03),)] * NUMBER


def test_differences_are_told_to_all_by_name_and_process():
    def differ(peers):
        given = {"same": "0", "seed": "7" if peers.rank == 2 else "0"}
        check_same_settings(peers, given | ({"extra": "1"} if peers.rank == 1 else {}))

    results = together(differ)
    assert {type(each) for each in results} == {SetupError}
    (text,) = set(map(str, results))
    lines = text.splitlines()[1:-1]
    assert [line.split(":")[0].strip() for line in lines] == ["extra", "seed"]
    assert "nothing in process 0" in lines[0]
    assert "0 in process 0" in lines[1]
    assert "7 in process 2" in lines[1]


def test_of_many_differences_the_first_are_told():
    def differ(peers):
        check_same_settings(peers, {str(n): str(peers.rank) for n in range(50)})

    assert str(together(differ)[0]).splitlines()[-2] == "  and 92 more"
