"""Sites that mean other things, mend their files, bring more rows or come later."""

import re
import shutil

import pytest

from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.state.record import read_record
from diamond.runtime.tools.reports.run import report_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.studies import (
    PATIENCE,
    TABLE,
    Consortium,
    KilledError,
    kill,
    write_scheme,
)

pytestmark = pytest.mark.slow
LOCAL = "consistency = local(every = 4); centralization = allreduce(weights = examples)"
SUMS = """
    model logistic { }
    data table {
      files = "site{site}.csv"; inputs = [age, dose]; target = sick
      partition = files; held_out = 0
    }
    train { checkpoint = 1 }
    mesh { site = 3 }
    replicas over site { }
"""


def rewrite(study, change=str):
    """Gives site 1 a changed copy of the simulation's file."""
    text = (study.folder / "all/site1.csv").read_text()
    (study.folder / "site1/site1.csv").write_text(change(text))


def use_micrograms(text):
    return text.replace(",w0", "e3,w0").replace(",w1", "e3,w1").replace(",w2", "e3,w2")


def shorten(text):
    return "".join(text.splitlines(keepends=True)[:100])


def serve(study, site_1, others=(0,), **options):
    study.coordinator.notes.clear()
    futures = [study.start(site_1), *study.start_sites(sites=others)]
    result = study.serve(**options)
    for future in futures:
        future.result(PATIENCE)
    return result


def list_changes(study):
    return [(x["site"], x["step"]) for x in read_record(study.run_dir).changes]


def test_the_coordinator_waits_for_a_mended_file_and_merges_it(tmp_path, monkeypatch):
    study = Consortium(
        tmp_path, write_scheme(LOCAL, train="checkpoint = 16"), monkeypatch
    )

    def mend():
        rewrite(study, lambda x: use_micrograms(x).replace("yes", "Yes"))
        with pytest.raises(RefusedError, match=r"`dose`.*`sick` as Yes.*may_differ"):
            study.join(1)
        rewrite(study, lambda x: shorten(x).replace("w2", "w1"))
        study.sites[1].at[8] = kill
        with pytest.raises(KilledError):
            study.join(1)
        rewrite(study)
        study.join(1)

    study.assert_equal_to_simulation(serve(study, mend))
    assert study.coordinator.count("the sites' tables") == 3
    assert list_changes(study) == [(1, 0)]


def test_classes_that_failed_at_all_sites_are_merged_anew(tmp_path, monkeypatch):
    data = TABLE.replace("batch", "may_differ = [sick]; batch")
    text = write_scheme(LOCAL, data=data, train="loss = binary_cross_entropy", steps=4)
    study = Consortium(tmp_path, text, monkeypatch)
    rewrite(study, lambda x: x.replace("yes", "Yes"))

    def fail_first(site):
        with pytest.raises(DataError, match="3 distinct values"):
            study.join(site)
        study.coordinator.wait_for("could not read its data", 2)
        if site:
            rewrite(study)
        else:
            study.coordinator.wait_for("describe their data anew")
        return study.join(site)

    other = study.start(lambda: fail_first(0))
    assert serve(study, lambda: fail_first(1), ()).steps == other.result(PATIENCE).steps


def test_a_site_s_rows_are_not_split_anew_unasked(tmp_path, monkeypatch):
    study = Consortium(
        tmp_path, write_scheme(LOCAL, train="checkpoint = 8"), monkeypatch
    )
    study.sites[1].at[12] = kill

    def bring_other_rows():
        with pytest.raises(KilledError):
            study.join(1)
        rewrite(study, shorten)
        with pytest.raises(SetupError, match="split anew"):
            study.join(1)
        rewrite(study)
        study.join(1)

    study.assert_equal_to_simulation(serve(study, bring_other_rows))


def test_newer_data_and_an_added_site_train_on(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_scheme(LOCAL, sites=3), monkeypatch)
    study.text = write_scheme(LOCAL, train="checkpoint = 8; allow = [new_split]")
    study.sites[1].at[12] = kill

    def bring_other_rows():
        with pytest.raises(KilledError):
            study.join(1)
        rewrite(study, use_micrograms)
        with pytest.raises(RefusedError, match=r"`dose` as .* but before as"):
            study.join(1)
        rewrite(study, lambda x: x.replace("w0,no", "w0,maybe"))
        with pytest.raises(RefusedError, match="has maybe in `sick`"):
            study.join(1)
        rewrite(study, shorten)
        study.join(1)

    serve(study, bring_other_rows)
    assert study.sites[1].count("resuming from step 8") == 1
    text = write_scheme(LOCAL, sites=3, steps=24, data=TABLE.replace("24", "36"))
    study.text = text.replace("width = 8", "width = 4")
    with pytest.raises(SetupError, match="different scheme"):
        study.serve()
    study.text = text
    assert len(study.train_again().sites) == 3
    assert not study.coordinator.count("resume after a minute")  # All are awaited.
    assert any(x.startswith("waiting for site") for x in study.coordinator.notes)
    assert list_changes(study) == [(1, 8), (2, 16)]
    assert "added, which counts from step 16" in report_run(study.run_dir).warnings[-1]
    for party in (study.coordinator, study.sites[2]):
        assert party.count("has w3 in `ward`, which the run began without") == 1
    study.assert_all_have_the_model_of(study.run_dir)


def test_sums_end_at_the_solution_of_the_present_rows(tmp_path, monkeypatch, fp64):
    study = Consortium(tmp_path, SUMS, monkeypatch)
    study.text = SUMS.replace("site = 3", "site = 2")
    serve(study, lambda: study.join(1))
    study.text = SUMS

    def correct_outcomes():  # Neither the scan nor the summary shows this.
        swap = {"w0,no": "w0,YES", "w1,yes": "w1,no", "YES": "yes"}
        text = (tmp_path / "all/site1.csv").read_text()
        for old, new in swap.items():
            text = text.replace(old, new, 9)
        rewrite(study, lambda _: text)
        study.sites[1].at[3] = kill
        with pytest.raises(KilledError):
            study.join(1)
        rewrite(study)
        study.join(1)

    study.assert_equal_to_simulation(serve(study, correct_outcomes, (0, 2)))
    assert list_changes(study) == [(2, 0), (1, 0)]
    rewrite(study, shorten)
    shutil.copy(tmp_path / "site1/site1.csv", tmp_path / "all")
    shutil.rmtree(tmp_path / "all/run")
    result = serve(study, lambda: study.join(1), (0, 2), refits=True)
    study.assert_equal_to_simulation(result)


def test_a_doubt_reaches_its_site_and_the_report(tmp_path, monkeypatch, fp64):
    study = Consortium(tmp_path, SUMS.replace("site = 3", "site = 2"), monkeypatch)
    rewrite(study, lambda x: re.sub(r"(x\d+,)", r"\g<1>1", x))  # 100 years older
    study.train()
    assert [site.count("check its unit") for site in study.sites] == [0, 1]
    assert "Site 1 has `age`" in " ".join(report_run(study.run_dir).warnings)
    rewrite(study)
    study.coordinator.notes.clear()
    record = read_record(study.run_dir)
    record.served = [0]  # so that the coordinator waits for the other
    record.write(study.run_dir)
    with pytest.raises(SetupError, match=r"(?s)has changed.*--refit"):
        serve(study, lambda: study.join(1), ())
    assert study.sites[1].count("--refit") == study.coordinator.count("--refit") == 1
