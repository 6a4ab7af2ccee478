"""Served runs under masks end with the simulation's bits, and send nothing plain."""

import threading
from collections import defaultdict

import numpy as np
import pytest
from click.testing import CliRunner
from scipy.stats import chisquare

import diamond
from diamond.dsl.vocabulary import Policy
from diamond.runtime.base.storage.masks import read_masks
from diamond.runtime.cli.commands.status import status
from diamond.runtime.extensions.tables.scans import TableStats
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator import gateway
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.replicas.masks import totals
from diamond.runtime.federation.replicas.pieces import Pieces
from diamond.runtime.federation.site.replicas.masking import DescribingLink, MaskedLink
from tests.helpers import passes
from tests.helpers.islands import fp64 as fp64
from tests.helpers.sent import read_json
from tests.helpers.studies import (
    PATIENCE,
    TABLE,
    Consortium,
    KilledError,
    kill,
    write_scheme,
    write_table,
)
from tests.helpers.survival import make_trial
from tests.runtime.extensions.statistics.test_served_sums import make_study
from tests.runtime.federation.test_non_finite import spoil

pytestmark = pytest.mark.slow
MASKED = "centralization = allreduce(masked = true)"
DILOCO = "consistency = local(every = 4, outer = nesterov); compression = int8"


@pytest.fixture
def consortium(tmp_path, monkeypatch):
    def make(clauses, sites=3, **settings):
        text = write_scheme(clauses, sites=sites, **settings)
        return Consortium(tmp_path, text, monkeypatch)

    return make


@pytest.fixture
def received(monkeypatch):
    """All that reaches the coordinator, by site."""
    messages, handle = defaultdict(list), gateway.SiteGateway._handle

    def record(self, connection, message):
        messages[connection.site].append(message)
        return handle(self, connection, message)

    monkeypatch.setattr(gateway.SiteGateway, "_handle", record)
    return messages


def find_uniformity(messages, kind):
    """Returns the p-value that the bytes of a kind of message are uniform."""
    arrays = [x for m in messages if m.kind == kind for x in m.arrays]
    # A limb has three bytes.
    parts = [
        x.view(np.uint8).reshape(-1, 4)[:, :3]
        if x.dtype == np.int32
        else x.view(np.uint8)
        for x in map(np.ascontiguousarray, arrays)
    ]
    nibbles = np.concatenate(parts, axis=None) >> 4
    assert len(nibbles) > 100
    return chisquare(np.bincount(nibbles, minlength=16)).pvalue


def list_floats(value):
    if isinstance(value, dict | list):
        children = value.values() if isinstance(value, dict) else value
        return [x for child in children for x in list_floats(child)]
    return [value] if type(value) is float else []


@pytest.mark.parametrize(
    "clauses",
    [DILOCO, "", "consistency = local(every = 4, state = average)"],
    ids=["int8", "synchronous", "state"],
)
def test_four_sites_end_with_the_simulated_bits_and_send_only_noise(
    consortium, received, clauses
):
    train = "evaluate = 8; checkpoint = 8; metrics = [auroc]"
    study = consortium(f"{MASKED}; {clauses}", sites=4, train=train)
    result = study.train(Policy(sites=4, rows=1))
    simulated = study.simulate()
    study.assert_all_have_the_model_of(study.folder / "all" / "run", bound=0.0)
    assert result.metrics["loss"] == pytest.approx(simulated.metrics["loss"], abs=1e-6)
    error = result.metrics["auroc_error_bound"] + 1e-6
    assert result.metrics["auroc"] == pytest.approx(
        simulated.metrics["auroc"], abs=error
    )
    assert not any(result.sites)

    for messages in received.values():
        for kind in ("piece", "done", "sums"):
            assert find_uniformity(messages, kind) > 1e-9
        # READY tells of the initial weights, and MODEL has the common model.
        others = [m for m in messages if m.kind not in ("sit", "model")]
        assert not any(list_floats([*map(read_json, others)]))
        assert all(x.dtype.kind in "iu" for m in others for x in m.arrays)
    [code] = {read_masks(study.site_dir(site)).roster for site in range(4)}
    assert sum(code in text for text in study.shown) == 4
    assert sum("not masked: its numbers of rows" in x for x in study.shown) == 4
    shown = CliRunner().invoke(status, [str(study.site_dir(0)), str(study.run_dir)])
    assert (shown.output.count("are masked"), shown.output.count(code)) == (2, 1)


def test_without_masks_the_same_messages_are_far_from_uniform(consortium, received):
    consortium(DILOCO, sites=4).train()
    assert find_uniformity(received[0], "piece") < 1e-9
    for kind in ("done", protocol.SCAN):
        assert any(list_floats([read_json(m) for m in received[0] if m.kind == kind]))


def test_a_site_describes_its_table_by_names_and_numbers_of_rows(consortium, received):
    consortium(MASKED, sites=2, steps=2).train()
    for site, num_rows in enumerate((120, 160)):
        [scan] = (m for m in received[site] if m.kind == protocol.SCAN)
        _, stats, remarks, profile, extras = scan.header["value"]
        wards = [f"w{ward}" for ward in range(2 + site)]
        assert TableStats(*stats) == TableStats(
            num_rows=num_rows,
            num_train=num_rows * 9 // 10,
            counts=[0, 0],
            means=[0, 0],
            sum_squares=[0, 0],
            categories=[wards],
            target_counts=[["no", 1], ["yes", 1]],
            total_weight=0,
        )
        assert (remarks, profile, [*scan.arrays]) == ([[], []], [{}, {}], [])
        assert not extras[0] and not any(extras[1].values())


def test_powersgd_on_weighted_meshes_equals_its_simulation(consortium):
    clauses = "centralization = allreduce(masked = true, weights = examples)"
    chips = "replicas over chip { }"
    study = consortium(f"{clauses}; compression = powersgd", chips=chips, steps=8)
    result = study.train()
    simulated = study.assert_equal_to_simulation(result)
    assert result.loss == pytest.approx(simulated.loss, abs=1e-6)


def test_all_wait_for_a_lost_site_and_none_is_added(consortium, monkeypatch):
    study = consortium(f"{MASKED}; {DILOCO}", train="checkpoint = 4", steps=24)
    ask, once = DescribingLink._ask, threading.Lock()

    def leave_before_the_first_sum(link, question):
        if question.kind == protocol.MOMENTS and once.acquire(blocking=False):
            raise KilledError
        return ask(link, question)

    monkeypatch.setattr(DescribingLink, "_ask", leave_before_the_first_sum)
    study.sites[1].at[12], study.coordinator.at[20] = kill, kill
    study.train()
    assert study.coordinator.count("come back before the first masked sum")
    assert study.coordinator.count("training needs 3 sites, and waits for site 1")
    assert all(site.count("resuming from step") for site in study.sites)
    study.text = study.text.replace("steps = 24", "steps = 32")
    study.train_again()
    study.simulate()
    study.assert_all_have_the_model_of(study.folder / "all" / "run", bound=0.0)

    with pytest.raises(SetupError, match="omit --min-sites"):
        study.serve(min_sites=2)
    study.text = study.text.replace("site = 3", "site = 4")
    with pytest.raises(SetupError, match="masked sums over 3 sites"):
        study.serve()


def test_a_batch_with_nan_is_skipped_as_in_the_simulation(consortium, monkeypatch):
    spoil(monkeypatch, [6])
    train = "non_finite = skip; checkpoint = 4"
    study = consortium(f"{MASKED}; {DILOCO}", sites=2, train=train, steps=8)
    study.assert_equal_to_simulation(study.train())
    found = "site 1 found a value of step 7 not finite"
    assert study.coordinator.count(f"{found}: repeating from step 4") == 1
    assert study.coordinator.count(f"{found}: rolling back to step 4") == 1


@pytest.mark.parametrize("subject", [protocol.SEALS, protocol.MOMENTS, "scales"])
def test_no_site_goes_on_from_a_false_total(consortium, monkeypatch, received, subject):
    answer, evaluate = totals.answer, Pieces.evaluate

    def falsify_answer(kind, values):
        [total, *rest] = answer(kind, values)
        return [
            f"{int(total[0], 16) ^ 1:x}{total[1:]}" if kind == subject else total,
            *rest,
        ]

    def falsify_scales(*arguments):
        replies = evaluate(*arguments)
        return [[2 * first, *rest] for first, *rest in replies]

    monkeypatch.setattr(totals, "answer", falsify_answer)
    monkeypatch.setattr(Pieces, "evaluate", falsify_scales)
    with pytest.raises(protocol.PolicyError, match="is not the sum"):
        consortium(f"{MASKED}; {DILOCO}", sites=2).train()
    pieces = [sum(m.kind == "piece" for m in each) for each in received.values()]
    assert max(pieces) == (subject == "scales")


def test_metrics_of_too_few_sites_stay_at_the_site(consortium):
    data = "digits { batch = 24; partition = even }"
    train = "privacy = private(epsilon = 3); evaluate = 4"
    study = consortium(f"{MASKED}; {DILOCO}", sites=2, data=data, train=train, steps=8)
    futures = study.start_sites(Policy(sites=2), [0])
    futures += study.start_sites(Policy(epsilon=5.0, delta=1e-4), [1])
    assert study.serve().metrics == {}
    assert [future.result(PATIENCE).steps for future in futures] == [8, 8]
    assert study.sites[0].count("these metrics stay here") == 2


@pytest.mark.parametrize("least", [None, 2])
def test_keep_and_stop_without_any_metrics_are_reported_before_training(
    consortium, least
):
    data = TABLE.replace("batch", 'held_out = "test{site}.csv"; batch')
    train = "evaluate = 4; keep = best; stop = patience(evaluations = 3)"
    study = consortium(f"{MASKED}; {DILOCO}", sites=2, data=data, train=train, steps=8)
    write_table(study.folder / "site0" / "test0.csv", 0)
    (study.folder / "site1" / "test1.csv").write_text("name,age,dose,ward,sick\n")
    early = []
    study.coordinator.at[4] = lambda: early.extend(study.coordinator.notes)
    result = study.train(Policy(sites=least))
    is_withheld = least == 2
    assert (result.steps, result.best_step is None) == (8, is_withheld)
    for name in ("keep", "stop"):
        assert sum(f"`{name}` has no effect" in note for note in early) == is_withheld


def test_a_site_is_lost_in_the_last_evaluation(consortium, monkeypatch):
    study = consortium(f"{MASKED}; {DILOCO}", train="evaluate = 4", steps=8)
    send, once = MaskedLink.send, threading.Lock()

    def leave(link, message):
        is_last = message.kind == "sums" and message.header["step"] == 8
        if is_last and once.acquire(blocking=False):
            raise KilledError
        send(link, message)

    monkeypatch.setattr(MaskedLink, "send", leave)
    study.train()
    assert study.coordinator.count("a site was lost in the last evaluation") == 1
    study.simulate()
    study.assert_all_have_the_model_of(study.folder / "all" / "run", bound=0.0)


def test_noise_composes_with_masks(consortium, received):
    data = "digits { batch = 24; partition = even }"
    train = "privacy = private(epsilon = 3)"
    study = consortium(f"{MASKED}; {DILOCO}", data=data, train=train, steps=8)
    assert study.train(Policy(sites=3)).steps == 8
    assert find_uniformity(received[0], "piece") > 1e-9


def mask(text):
    return text.replace("replicas over site { }", f"replicas over site {{ {MASKED} }}")


def read_estimates(run_dir):
    rows = diamond.tabulate(run_dir)
    return np.array([[x["coefficient"], x["standard_error"]] for x in rows], float)


@pytest.mark.usefixtures("fp64")
def test_a_logistic_regression_equals_the_unmasked_one(tmp_path, monkeypatch, received):
    study = make_study(tmp_path, monkeypatch, 4, held_out=0.2)
    study.text = study.text.replace("l2 = 2.0", "")
    passes.train(tmp_path / "all", study.text, "plain")
    study.text = mask(study.text)
    study.train(Policy(sites=3, rows=1))
    plain = read_estimates(tmp_path / "all" / "plain")
    np.testing.assert_allclose(read_estimates(study.run_dir), plain, 0, 1e-10)
    study.simulate()
    study.assert_all_have_the_model_of(study.folder / "all" / "run", bound=0.0)
    assert find_uniformity(received[0], "piece") > 1e-9


@pytest.mark.usefixtures("fp64")
def test_cox_at_sites_of_two_devices_equals_the_unmasked_one(
    tmp_path, monkeypatch, received
):
    text = """
        model cox { errors = robust; also = [describe(by = arm)] }
        data table {
          files = "site{site}.csv"; partition = files; held_out = 0
          target = days; event = died; categories = [arm]
        }
        mesh { site = 3 }
        replicas over site { }
    """
    chips = text.replace("site = 3", "site = 3; chip = 2") + "replicas over chip { }"
    study = Consortium(tmp_path, mask(chips), monkeypatch)
    x, days, event = make_trial(1500)
    rows = np.c_[x[:, 0], x[:, 1:].argmax(1), days, event]
    for site, part in enumerate(np.split(rows, 3)):
        for folder in ("all", f"site{site}"):
            path = tmp_path / folder / f"site{site}.csv"
            np.savetxt(
                path, part, "%.17g", ",", header="age,arm,days,died", comments=""
            )
    passes.train(tmp_path / "all", text, "plain")
    monkeypatch.setattr("diamond.runtime.extensions.statistics.passes.CHUNK_VALUES", 1)
    study.train()
    plain = read_estimates(tmp_path / "all" / "plain")
    np.testing.assert_allclose(read_estimates(study.run_dir), plain, 0, 1e-10)
    [summary] = (m.header["value"] for m in received[0] if m.kind == protocol.SUMMARY)
    assert (summary["flow"][0]["used"], summary["flow"][0]["events"]) == (500, None)


@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(
    ("model", "columns"),
    [
        ("kmeans { clusters = 3 }", "inputs = [age, days]"),
        ("components { rank = 2 }", "inputs = [age, days, died]"),
        ("factors { rank = 1 }", "categories = [arm, ward]; target = age"),
        (
            "kaplan_meier { by = arm; every = 30; until = 120 }",
            "categories = [arm]; target = days; event = died",
        ),
    ],
    ids=lambda text: text.split()[0],
)
def test_other_models_of_sums_end_as_simulated_and_as_without_masks(
    tmp_path, monkeypatch, model, columns
):
    text = f"""
        model {model}
        data table {{ files = "site{{site}}.csv"; partition = files; held_out = 0
                      {columns} }}
        train {{ steps = 6 }}
        mesh {{ site = 3 }}
        replicas over site {{ }}
    """
    study, rng = Consortium(tmp_path, mask(text), monkeypatch), np.random.default_rng(0)
    for site in range(3):
        rows = rng.integers([20, 1, 0, 0, 0], [90, 150, 2, 2, 3], (400, 5))
        for folder in ("all", f"site{site}"):
            path, names = (
                tmp_path / folder / f"site{site}.csv",
                "age,days,died,arm,ward",
            )
            np.savetxt(path, rows, "%d", ",", header=names, comments="")
    study.train(Policy(rows=1))  # By default, a site hides its small cells.
    study.simulate()
    study.assert_all_have_the_model_of(tmp_path / "all" / "run", bound=0.0)
    passes.train(tmp_path / "all", text, "plain")
    study.assert_all_have_the_model_of(tmp_path / "all" / "plain", bound=1e-9)
