"""Learning by sums gives the pooled rows' model, however they are split and read."""

import json
import signal

import jax
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.data import sampling
from diamond.runtime.core.training.metrics import read_records
from diamond.runtime.extensions.policy import enforcement
from diamond.runtime.extensions.statistics import rows as chunks
from diamond.runtime.extensions.tables import open as table
from diamond.runtime.extensions.tables.files import slabs
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    RunError,
    RunInterruptedError,
    SetupError,
)
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.explanation.sections import explain_session
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.islands import fp64 as fp64
from tests.helpers.launching import launch, scheme_in
from tests.helpers.passes import (
    FILES,
    fit_pooled,
    make_rows,
    read_coefficients,
    train,
    write_scheme,
    write_sites,
)
from tests.helpers.studies import Watcher

pytestmark = pytest.mark.usefixtures("fp64")
ROWS = make_rows()
ONE_FILE = 'files = "site0.parquet"'
VECTOR = pa.struct(
    {
        "type": pa.int8(),
        "size": pa.int32(),
        "indices": pa.list_(pa.int32()),
        "values": pa.list_(pa.float64()),
    }
)
CHIPS = "replicas over chip { }"


@pytest.fixture
def streamed(monkeypatch):
    monkeypatch.setattr(table, "MAX_IN_MEMORY_BYTES", 0)
    monkeypatch.setattr(slabs, "SLAB_VALUES", 200)


def assert_pooled(run_dir, rows=ROWS):
    np.testing.assert_allclose(read_coefficients(run_dir), fit_pooled(rows), 0, 1e-9)


@pytest.mark.fast_cases("1", "3")
@pytest.mark.parametrize("sites", [1, 2, 3, 4, 8])
def test_any_number_of_sites_gives_the_pooled_model(tmp_path, sites):
    write_sites(tmp_path, ROWS, sites)
    assert train(tmp_path, write_scheme(sites)).steps < 10
    assert_pooled(tmp_path / "run")


@pytest.mark.parametrize("is_streamed", [False, True])
def test_any_devices_of_a_site_share_its_rows(tmp_path, request, is_streamed):
    if is_streamed:  # The first site has fewer row groups than devices.
        request.getfixturevalue("streamed")
    write_sites(tmp_path, ROWS, 2, row_group_size=400)
    train(tmp_path, write_scheme("2; chip = 3", more=CHIPS, train="steps = 2"))
    train(tmp_path, write_scheme("2; chip = 2", more=CHIPS))
    assert_pooled(tmp_path / "run")


def test_replicas_without_a_partition_count_each_row_once(tmp_path):
    write_sites(tmp_path, ROWS, 1)
    result = train(tmp_path, write_scheme(2, data=ONE_FILE))
    assert_pooled(tmp_path / "run")
    assert result.sites == ()


def test_a_streamed_table_is_scaled_and_held_out_like_one_in_memory(tmp_path, request):
    write_sites(tmp_path, ROWS, 2, row_group_size=250)
    data = 'files = "site{site}.parquet"; partition = files; scale = standard'
    text = write_scheme(data=data, held_out=0.2)
    in_memory = train(tmp_path, text, "memory")
    request.getfixturevalue("streamed")
    result = train(tmp_path, text)
    expected = read_coefficients(tmp_path / "memory")
    np.testing.assert_allclose(read_coefficients(tmp_path / "run"), expected, 0, 1e-10)
    assert result.metrics == pytest.approx(in_memory.metrics)
    assert len(result.sites) == 2
    assert result.metrics["accuracy"] > 0.6


@pytest.mark.fast_cases("separated")
@pytest.mark.parametrize("misleads", ["no", "constant", "separated"])
def test_a_sample_only_supplies_the_start(tmp_path, streamed, monkeypatch, misleads):
    rows = make_rows(4000).take(np.random.default_rng(1).permutation(4000))
    if misleads != "no":  # in the rows with which each block begins
        is_sampled = np.arange(len(rows)) % 2000 < 500
        wrong = 0.0 if misleads == "constant" else rows["sick"].to_numpy()
        dose = np.where(is_sampled, wrong, rows["dose"].to_numpy())
        rows = rows.set_column(1, "dose", pa.array(dose))
    write_sites(tmp_path, rows, 1, row_group_size=2000)
    text = write_scheme(1).replace("categories = [ward]; ", "").replace("2.0", "0.0")
    monkeypatch.setattr(slabs, "SLAB_VALUES", 750)
    plain = train(tmp_path, text, "plain")
    monkeypatch.setattr(sampling, "MIN_ROWS_TO_SAMPLE", 1000)
    counts, make_chunk = [], chunks.make_rows
    monkeypatch.setattr(
        chunks,
        "make_rows",
        lambda x, *r: counts.append(len(x["x"])) or make_chunk(x, *r),
    )
    result = train(tmp_path, text)
    expected = read_coefficients(tmp_path / "plain")
    np.testing.assert_allclose(read_coefficients(tmp_path / "run"), expected, 0, 1e-8)
    assert result.steps > plain.steps
    assert sum(counts) < (plain.steps + 2) * len(rows)
    if misleads == "no":
        # Only a start from nothing has the loss of a coin.
        lines = (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()
        losses = [json.loads(line).get("loss") for line in lines]
        assert losses.count(pytest.approx(np.log(2))) == 1
        # The policy's own reading of the rows, before the first pass, is not counted.
        check = enforcement.check_cells
        monkeypatch.setattr(
            enforcement, "check_cells", lambda *args: check(*args) or counts.clear()
        )
        text = text.replace("site = 1", "site = 2").replace("{site}", "0")
        text = text.replace("; partition = files", "") + "policy { }"
        assert train(tmp_path, text, "guarded").steps * len(rows) == sum(counts)


def test_a_change_in_the_middle_of_a_file_is_noticed_on_resuming(tmp_path, streamed):
    rows = make_rows(8000)
    write_sites(tmp_path, rows, 1, compression="none", use_dictionary=False)
    train(tmp_path, write_scheme(1, train="steps = 1"))
    path = tmp_path / "site0.parquet"
    old, new = (np.float64(x).tobytes() for x in (rows["dose"][4000].as_py(), 0.5))
    path.write_bytes(path.read_bytes().replace(old, new))
    with pytest.raises(RunError, match="has changed since this run first read it"):
        train(tmp_path, write_scheme(1))


def test_an_error_in_a_slab_has_the_row_of_the_file(tmp_path, streamed):
    dose = pa.array(ROWS["dose"].to_numpy(), mask=np.arange(len(ROWS)) == 776)
    write_sites(tmp_path, ROWS.set_column(1, "dose", dose), 1, row_group_size=500)
    with pytest.raises(RunError, match=r"site0\.parquet, row 777: column `dose`"):
        train(tmp_path, write_scheme(1))


def test_an_interrupted_run_resumes_to_the_same_bits_and_then_stays(tmp_path):
    write_sites(tmp_path, ROWS, 2)
    text, watcher = write_scheme(), Watcher()
    whole = train(tmp_path, text, "whole")

    def interrupt():
        signal.raise_signal(signal.SIGTERM)
        watcher.wait_for("SIGTERM: stopping")  # Another thread takes the signal.

    watcher.at[2] = interrupt
    with pytest.raises(RunInterruptedError, match="after step 2"):
        train(tmp_path, text, progress=watcher)
    assert read_status(tmp_path / "run").state == "stopped"
    for _ in range(2):
        assert train(tmp_path, text, progress=watcher).steps == whole.steps > 2
    runs = [tmp_path / "run", tmp_path / "whole"]
    np.testing.assert_equal(*(read_run(run).tensors for run in runs))
    losses, expected = (
        [(r["step"], r.get("loss")) for r in read_records(run / "metrics.jsonl")]
        for run in runs
    )
    assert losses == expected
    status = read_status(tmp_path / "run")
    assert (status.state, status.steps) == ("finished", whole.steps)
    assert not watcher.count("not converged")


def test_a_run_that_is_too_short_warns_and_can_be_made_longer(tmp_path):
    write_sites(tmp_path, ROWS, 2)
    watcher = Watcher()
    assert train(tmp_path, write_scheme(train="steps = 2"), progress=watcher).steps == 2
    assert watcher.count("has not converged") == 1
    train(tmp_path, write_scheme())
    assert_pooled(tmp_path / "run")
    looser = write_scheme(train="tolerance = 1e-3")
    with pytest.raises(SetupError, match=r"(?s)train\.tolerance.*another output"):
        train(tmp_path, looser)
    with pytest.raises(SetupError, match="--change has no meaning"):
        train(tmp_path, looser, may_change=True)


def test_a_step_is_one_certified_all_reduce_of_the_sums_alone(tmp_path):
    write_sites(tmp_path, ROWS, 4)
    session = open_session(load_text(write_scheme(4))[0], tmp_path)
    size = 1 + sum(np.prod(x, dtype=int) for x in session.method.passes.shapes.values())
    lines = [line for line in str(session.certify()).splitlines() if "over" in line]
    assert [line.partition(": ")[2] for line in lines] == [
        f"all-reduce over site of f64[{size}], {8 * size} bytes"
    ]
    report = explain_session(session)
    assert (
        f"at most {session.method.passes.sums.max_passes} passes over 900 rows"
        in report
    )
    assert f"what leaves a site in each pass\n  {size} sums" in report


@pytest.mark.parametrize(
    ("count", "held_out", "error"),
    [(0, 0, "have no rows"), (1, 0.5, "no row is left to train on")],
)
def test_a_site_without_rows_is_named(tmp_path, count, held_out, error):
    write_sites(tmp_path, ROWS, 2)
    pq.write_table(ROWS[:count], tmp_path / "site1.parquet")
    with pytest.raises(DataError, match=f"^site 1: .*{error}"):
        train(tmp_path, write_scheme(held_out=held_out))


@pytest.mark.parametrize(
    ("policy", "cls", "error"),
    [
        ("bytes = 1 kB", InvalidSchemeError, "would leave this site in"),
        ("daily = 700 B", RunError, "allows 700 B a day"),
        ("columns = [age, dose, ward, sick]", DataError, "the scheme uses `w`"),
        ("examples = 361", DataError, "site 0: a pass has the site's 360 rows"),
        ("examples = 361; rows = 1", DataError, "a pass has the site's 360 rows"),
        ("rows = 130", DataError, "site 0: .*fewer than 130 distinct rows"),
    ],
)
def test_policies_apply(tmp_path, policy, cls, error):
    write_sites(tmp_path, ROWS, 2)
    with pytest.raises(cls, match=error):
        train(tmp_path, write_scheme(more=f"policy {{ {policy} }}"))


@pytest.mark.fast_cases("dose-0.0")
@pytest.mark.parametrize(
    ("name", "usual", "odd", "error"),
    [
        ("dose", 0.0, 1.0, "`dose` has one value in nearly all rows"),
        ("dose", 2.5, 0.0, "`dose` has one value in nearly all rows"),
        ("ward", "a", None, "the rows without `ward`, which are fewer than 5"),
    ],
)
def test_no_column_singles_out_a_few_rows(tmp_path, name, usual, odd, error):
    text = write_scheme(data=f"{FILES}; missing = mean", more="policy { }")

    def train_with(num_odd):
        values = pa.array([odd] * num_odd + [usual] * (len(ROWS) - num_odd))
        # The odd rows are in one cell of the other columns, which a policy counts too.
        rows = ROWS.take([0] * 5 + [*range(5, len(ROWS))]).set_column(0, "age", ROWS[0])
        rows = rows.set_column(ROWS.column_names.index(name), name, values)
        write_sites(tmp_path, rows, 2, row_group_size=3)
        return train(tmp_path, text)

    with pytest.raises(DataError, match=f"site 0: .*{error}"):
        train_with(4)
    assert train_with(5).steps > 1


def test_rows_without_weight_hide_no_departing_row(tmp_path):
    index = np.arange(len(ROWS))
    columns = {"dose": 1.0 * (index < 9), "w": 1.0 * (index >= 8)}
    write_sites(tmp_path, pa.table(ROWS.to_pydict() | columns), 2)
    with pytest.raises(DataError, match="`dose` has one value in nearly all rows"):
        train(tmp_path, write_scheme(more="policy { }"))


def test_no_feature_of_an_array_singles_out_a_row(tmp_path):
    x = np.random.default_rng(0).normal(size=(40, 2))
    x[1:, 1] = 0
    for site in range(2):
        np.savez(tmp_path / f"site{site}.npz", x=x, y=x[:, 0])
    text = """
        model linear { }; mesh { site = 2 }; replicas over site { }; policy { }
        data arrays { file = "site{site}.npz"; partition = files; held_out = 0 }
    """
    with pytest.raises(DataError, match="feature 1 has one value in nearly all"):
        train(tmp_path, text)


def test_a_policy_counts_a_pass_as_all_rows(tmp_path):
    write_sites(tmp_path, ROWS, 2)
    train(tmp_path, write_scheme(more="policy { examples = 360; rows = 20 }"))
    assert_pooled(tmp_path / "run")


def test_a_run_leaves_the_precision_of_the_process_as_it_was(tmp_path):
    write_sites(tmp_path, ROWS, 2)
    jax.config.update("jax_enable_x64", False)
    result = diamond.run(load_text(write_scheme())[0], tmp_path / "run", tmp_path)
    assert result.load_model()(np.zeros((1, 5))).shape == (1, 2)
    assert not jax.config.read("jax_enable_x64")
    assert_pooled(tmp_path / "run")


def make_mean(**changes):
    functions = {
        "statistics": lambda params, rows: {"x": rows.x.sum(0), "n": len(rows.x)},
        "update": lambda params, totals: {"mean": totals["x"] / totals["n"]},
    }
    return diamond.sums(**functions | changes, init={"mean": np.zeros(2)})


@pytest.fixture
def run_own(tmp_path, own_words):
    x = np.random.default_rng(0).normal(size=(101, 2))
    scheme = load_text("mesh { host = 2 }; replicas over host { }")[0]
    data = diamond.dataset({"x": x}, batch=1, held_out=0)
    return x, lambda model: diamond.run(
        scheme, tmp_path / "run", model=model, data=data, progress=False
    )


def test_a_users_algorithm_is_two_functions(run_own):
    x, run = run_own
    result = run(make_mean())
    assert result.steps == 2  # The second pass changes nothing.
    np.testing.assert_allclose(result.load_model()["mean"], x.mean(0), 0, 1e-15)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"statistics": lambda p, rows: rows.x.sum(0)}, "must give a flat dict"),
        ({"statistics": lambda p, rows: {"x": rows.x}}, "depend on the rows"),
        ({"statistics": lambda p, rows: {"x": np.inf}}, "sum `x` of step 1 is not"),
        ({"update": lambda p, totals: totals}, "the keys and shapes of `init`"),
        ({"update": lambda p, totals: {"mean": [np.nan, 0]}}, "made `mean` NaN"),
    ],
)
def test_a_broken_contract_is_explained(run_own, change, error):
    with pytest.raises((RunError, InvalidSchemeError), match=error):
        run_own[1](make_mean(**change))


@pytest.mark.parametrize("is_sparse", [False, True])
def test_spark_vectors_and_partition_folders_keep_their_digits(
    tmp_path, streamed, is_sparse
):
    for ward in "abc":
        own = ROWS.filter(pa.array(ROWS["ward"].to_numpy() == ward))
        pairs = zip(own["age"].to_pylist(), own["dose"].to_pylist(), strict=True)
        vectors = [
            {"type": 0, "size": 2, "indices": [0, 1], "values": list(pair)}
            if is_sparse and index % 2
            else {"type": 1, "size": None, "indices": None, "values": list(pair)}
            for index, pair in enumerate(pairs)
        ]
        own = own.select(["sick", "w"]).append_column("v", pa.array(vectors, VECTOR))
        (tmp_path / "t" / f"ward={ward}").mkdir(parents=True)
        pq.write_table(own, tmp_path / "t" / f"ward={ward}" / "part-0.parquet")
    train(tmp_path, write_scheme(2, data='files = "t"').replace("age, dose", "v"))
    assert_pooled(tmp_path / "run")


@pytest.mark.slow
def test_processes_that_each_read_one_site_end_together(tmp_path):
    write_sites(tmp_path, ROWS, 2)
    scheme = scheme_in(tmp_path, write_scheme())
    process = launch(scheme, tmp_path / "run", "--restarts", "0")
    out, errors = process.communicate()
    assert process.returncode == 0, errors
    assert "ward=b" in out
    assert_pooled(tmp_path / "run")
