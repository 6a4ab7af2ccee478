"""With a table's `group`, the person is what is sampled, clipped and accounted for."""

from collections import Counter
from dataclasses import replace

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.step.task import NOISE_SCALES, WEIGHTS
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.legality.policy import check_policy
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.methods import open_batches
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.extensions.privacy.accounting import Mechanism, calibrate_sigma
from diamond.runtime.extensions.privacy.budget import check_budgets
from diamond.runtime.extensions.privacy.ledger import Booking, edit_ledger
from diamond.runtime.extensions.privacy.method import find_sampling
from diamond.runtime.extensions.privacy.promise import make_promise
from diamond.runtime.failures import DataError, SetupError
from tests.helpers.private import open_draws, open_private, write_private

# The first person has more rows than all others together.
SIZES = [500, *([1, 2, 3, 30] * 10)[:39]]
SITES = "mesh { site = 2 }\nreplicas over site { }"
CLIP, ROWS = 0.5, 8


def write_visits(path, name="p{}".format):
    """Writes each person's number and visit as inputs, with the rows shuffled."""
    rows = [
        f"{name(person)},{person},{visit},h{person % 2},{(person + visit) % 2}\n"
        for person, size in enumerate(SIZES)
        for visit in range(size)
    ]
    np.random.default_rng(0).shuffle(rows)
    path.write_text("patient,number,visit,hospital,ill\n" + "".join(rows))


def write_scheme(data="", layout="", files="visits.csv", **options):
    data += "; held_out = 0" * ("held_out" not in data)
    table = (
        f'table {{ files = "{files}"; inputs = [number, visit]; target = ill; '
        "known = [among(column = ill, values = [0, 1])]; "
        f"group = patient; batch = 8; {data.lstrip('; ')} }}"
    )
    return write_private(layout, data=table, **options)


@pytest.fixture
def root(tmp_path):
    write_visits(tmp_path / "visits.csv")
    return tmp_path


def test_every_person_is_sampled_equally_often(root):
    session = open_private(write_scheme(train="steps = 2 epochs"), root)
    assert session.scheme.train.steps == 2 * len(SIZES) // 8
    draws, persons, visits = open_draws(session), Counter(), Counter()
    for _ in range(500):
        batch = draws.batch_at(0)
        sampled = batch["x"][batch[WEIGHTS] > 0].reshape(-1, ROWS, 2).astype(int)
        numbers = sampled[:, 0, 0].tolist()
        assert (numbers == sampled[:, :, 0].T).all() and len({*numbers}) == len(numbers)
        persons.update(numbers)
        visits.update(map(tuple, sampled.reshape(-1, 2).tolist()))
    # Each count is binomial, with a mean of 100 and a standard deviation of 9.
    assert len(persons) == 40 and all(45 < x < 155 for x in persons.values())
    assert all((4, visit) in visits for visit in range(SIZES[4]))
    sigma = calibrate_sigma(Mechanism(40, 8, 21, 13), 3, 1e-5)
    assert batch[NOISE_SCALES][0] == pytest.approx(sigma / 8)


@pytest.mark.fast_cases("plain")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="plain"),
        {"train": "accumulate = 2; loss = cross_entropy(weights = [1, 3])"},
        {"model": "mlp { width = 8; layers = 1; dropout = 0.5 }"},
        {"layout": "mesh { chip = 2 }\nparallelism { zero over chip }"},
    ],
)
def test_a_person_is_clipped_as_a_whole(root, options):
    session = open_private(write_scheme(**options), root)
    batch, weight = open_draws(session).batch_at(0), find_sampling(session).num_devices
    batch[NOISE_SCALES][:], batch[WEIGHTS][:] = 0, 0
    # The rows of the second person pull in different directions, far beyond the clip.
    # Clipped one by one, their mean would be shorter than the clip, and their sum
    # longer.
    own = slice(ROWS, 2 * ROWS)
    batch[WEIGHTS][own], batch["y"][own] = weight, np.arange(ROWS) % 2
    batch["x"][own] = 1e3 * np.random.default_rng(0).normal(size=(ROWS, 2))
    moves = []
    for engine in (session.program, session.make_reference_engine()):
        state = engine.init(jax.random.key(0))
        before = jax.tree.map(np.array, engine.params(state))
        after = engine.params(engine.step(state, batch)[0])
        pairs = zip(*map(jax.tree.leaves, (before, after)), strict=True)
        moves.append(
            np.concatenate([np.ravel(a - b) for a, b in pairs if a.dtype.kind == "f"])
        )
    assert np.linalg.norm(moves[0]) == pytest.approx(CLIP, rel=1e-4)
    np.testing.assert_allclose(*moves, atol=1e-5)


def list_persons(data):
    """Returns the numbers of the persons that a site can train on, and holds out."""
    rows = data.choose_rows(data.train_rows, 500, np.zeros(data.num_examples))
    return [{*data.arrays["x"][x, 0]} for x in (rows, data.held_out_rows)]


@pytest.mark.parametrize(
    "partition", ["even", "dirichlet(alpha = 9)", "column(name = hospital)"]
)
def test_a_person_is_at_one_site_and_on_one_side_of_the_split(root, partition):
    text = write_scheme(f"held_out = 0.25; partition = {partition}", SITES)
    sites = open_scheme_data(load_text(text)[0], root).datasets.values()
    sets = [persons for site in sites for persons in list_persons(site)]
    assert all(sets) and sorted(x for each in sets for x in each) == [*range(40)]
    assert sum(site.num_examples for site in sites) == 30


def test_no_step_reads_the_held_out_file_of_a_person(root):
    (root / "later.csv").write_text("patient,number,visit,hospital,ill\np1,77,0,h1,0\n")
    scheme, _ = load_text(write_scheme('held_out = "later.csv"'))
    assert list_persons(open_scheme_data(scheme, root)) == [{*range(40)}, {77}]


def test_a_column_may_not_put_a_person_at_two_sites(root):
    with (root / "visits.csv").open("a") as file:
        file.write("p1,1,9,h0,0\n")
    scheme, _ = load_text(write_scheme("partition = column(name = hospital)", SITES))
    with pytest.raises(DataError, match=r"1 person at several sites.*`unit = row`"):
        open_scheme_data(scheme, root)


def test_a_batch_that_was_meant_for_rows_is_told_how_to_keep_them(root):
    text = write_scheme().replace("batch = 8", "batch = 64")
    with pytest.raises(DataError, match=r"40 training examples.*`unit = row`"):
        open_scheme_data(load_text(text)[0], root)
    by_row = write_scheme(train="privacy = private(epsilon = 3, unit = row)")
    scheme, _ = load_text(by_row.replace("batch = 8", "batch = 64"))
    assert open_scheme_data(scheme, root).num_examples == sum(SIZES)


def open_run(session, root):
    notes = []
    (root / "run").mkdir(exist_ok=True)
    return open_batches(session, RunDirectory(root / "run"), {}, notes.append), notes


@pytest.mark.parametrize("prefix", ["p", "q"])
def test_simulated_sites_that_share_ids_are_warned(root, prefix):
    write_visits(root / "0.csv")
    write_visits(root / "1.csv", lambda x: f"{prefix}{x + 37}")
    text = write_scheme("partition = files", SITES, "{site}.csv")
    _, notes = open_run(open_private(text, root), root)
    assert ("same `patient`, for 3 IDs" in str(notes)) == (prefix == "p")


def test_a_row_without_an_id_is_refused_or_left_out(root):
    write_visits(root / "visits.csv", lambda person: person or "")
    with pytest.raises(DataError, match="column `patient` has missing values"):
        open_scheme_data(load_text(write_scheme())[0], root)
    scheme, _ = load_text(write_scheme("missing = drop"))
    assert open_scheme_data(scheme, root).num_examples == 39


def test_the_promise_names_the_unit():
    scheme, warnings = load_text(write_scheme())
    promise = make_promise(scheme)
    assert not warnings and "at several sites" in str(promise["outside"])
    assert "one person" in promise["unit"] and "`patient`" in promise["unit"]
    by_row = write_scheme(train="privacy = private(epsilon = 3, unit = row)")
    assert "one training row" in make_promise(load_text(by_row)[0])["unit"]
    with pytest.raises(SchemeError, match="nothing says whose row each is"):
        load_text(write_private(train="privacy = private(epsilon = 3, unit = person)"))


def test_a_policy_demands_its_own_column(root):
    policy = Policy(epsilon=8, delta=1e-4, group="Patient")

    def refuse(text, policy=policy):
        scheme = replace(load_text(text)[0], policy=policy)
        return " ".join(finding.message for finding in check_policy(scheme))

    assert not refuse(write_scheme())
    assert "each `visit`, but" in refuse(write_scheme().replace("= patient", "= visit"))
    by_row = write_scheme(train="privacy = private(epsilon = 3, unit = row)")
    assert "single examples, but" in refuse(by_row) and refuse(write_private())
    assert "it has none" in refuse(write_scheme(), Policy(group="patient"))

    with edit_ledger(root / "policy.budget") as ledger:
        ledger.runs["earlier"] = Booking(1.5, 1e-5, 0, {})
    scheme, notes = load_text(write_scheme())[0], []
    check_budgets(scheme, root, {root / "policy.sent": policy}, notes.append)
    assert "have protected only rows" in notes[-1]


def test_a_run_cannot_change_its_unit(root):
    open_run(open_private(write_scheme(), root), root)[0].batch_at(0)
    # This column has as many values, so only its name tells the two apart.
    text = write_scheme().replace("= patient", "= number").replace("[number, ", "[")
    with pytest.raises(SetupError, match=r"unit = person \(patient\), not person \(n"):
        open_run(open_private(text, root), root)


def test_data_from_python_cannot_pass_for_persons(root):
    rows = diamond.dataset({"x": np.eye(20), "y": np.arange(20) % 2}, batch=8)
    with pytest.raises(SetupError, match="was not opened for it"):
        open_run(open_private(write_scheme(), root, user_data=rows), root)
