"""Every column in use is compared, and every doubt reaches the coordinator's report."""

import json
from functools import partial

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.dsl.vocabulary.site_data import SiteCode, SiteColumn, SiteData
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.loading import collect_inputs
from diamond.runtime.core.data.rules import CURRENT
from diamond.runtime.core.data.sites.summaries import check_summary
from diamond.runtime.extensions.policy import describe_statistics
from diamond.runtime.extensions.tables.scans import check_scan, to_scan
from diamond.runtime.extensions.tables.sites import moments
from diamond.runtime.extensions.tables.sites.comparison import compare_sites
from diamond.runtime.extensions.tables.sites.moments import blank_scan, list_rough
from diamond.runtime.failures import DataError, Failure
from diamond.runtime.federation.site.consent import list_names
from diamond.runtime.federation.state.changes import review_table
from diamond.runtime.federation.state.record import Record
from diamond.runtime.tools.reports.run import report_run
from tests.helpers.cohorts import Tables
from tests.helpers.islands import fp64 as fp64
from tests.helpers.studies import PATIENCE, Consortium
from tests.runtime.extensions.tables.test_foreign import write
from tests.runtime.extensions.tables.test_odd_files import in_process as in_process

RNG = np.random.default_rng(0)
E, Z = np.tile([0, 1], 30), RNG.lognormal(0, 0.4, 60).round(2)
SORTED = np.sort(E)
BASE = {"x": RNG.normal(60, 9, 60).round(), "y": RNG.integers(1, 900, 60), "e": E}
STUDY = "partition = files; inputs = [x]; event = e\n"
WITHIN = "where = [within(column = z, minimum = 1.2)]"
AMONG = "where = [among(column = z, values = [1])]"
YEARS = [f"{2000 + row % 5}-03-01" for row in range(60)]


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


def open_sites(tables, first, second, settings="", model="cox { }", **options):
    tables.write(**BASE | first)
    tables.write("t1.csv", **BASE | second)
    return tables.open(STUDY + settings, model, **options)


def compare(tables, data):
    found = compare_sites(data.fingerprint.scans, tables.scheme.data, print)
    return [[each.column for each in differences] for differences in found]


def list_doubts(tables, data):
    return "\n".join(collect_inputs(tables.scheme, data, CURRENT).get("doubts", []))


@pytest.mark.parametrize(
    ("first", "second", "settings", "grave", "mild"),
    [
        ({}, {"e": E + 1}, "event_class = 1", ["e"], []),
        ({}, {"e": E + 1}, "event_class = 1; may_differ = [e]", [], []),
        ({}, {"e": E == 1}, "", [], []),
        (
            {"e": ["a", "dead"] * 30},
            {"e": ["A", "dead"] * 30},
            "event_class = dead",
            [],
            [],
        ),
        ({"z": Z}, {"z": Z * 88.4}, WITHIN, ["z"], []),
        ({"z": Z}, {"z": Z[::-1]}, WITHIN, [], []),
        ({"z": SORTED}, {"z": SORTED + 1}, AMONG, ["z"], []),
        ({"z": Z}, {"z": Z * 100}, "weight = z", ["z"], []),
        ({"z": Z}, {"z": Z * 100}, "offset = z", ["z"], []),
        (
            {"z": YEARS},
            {"z": [day.replace("200", "206") for day in YEARS]},
            'where = [within(column = z, minimum = "2001-01-01")]',
            [],
            ["z"],
        ),
        ({}, {"e": [None] * 30 + [*E[:30]]}, "missing = drop", [], ["e"]),
    ],
)
def test_every_column_in_use_is_compared(tables, first, second, settings, grave, mild):
    data = open_sites(tables, first, second, settings, rows=5)
    assert compare(tables, data) == [grave, mild]
    for scan in data.fingerprint.scans.values():
        check_scan(json.loads(json.dumps(scan)))


@pytest.mark.parametrize(
    ("labels", "grave", "mild"),
    [
        (("Dead", "Alive"), ["e"], []),
        (("tot", "lebt"), [], ["e"]),
        (("Alive", "Dead"), [], []),
    ],
)
def test_the_labels_of_codes_are_compared(tables, in_process, labels, grave, mild):
    for site, own in enumerate([("alive", "dead"), labels]):
        options = {"variable_value_labels": {"e": dict(enumerate(own))}}
        write(tables.folder / f"t{site}.dta", BASE, **options)
    assert compare(tables, tables.open(STUDY, "cox { }")) == [grave, mild]


def scan_registries(tables, codes):
    """Returns the scans of sites whose events have these values, each a digit."""
    events = ({"e": np.resize([*map(int, own)], 60)} for own in codes)
    opened = (open_sites(tables, own, {}, "event_class = 1") for own in events)
    return json.loads(json.dumps([data.fingerprint.scans[0] for data in opened]))


@pytest.mark.parametrize(
    ("codes", "stopped", "doubted"),
    [
        (["01", "12", "0123"], [1], []),
        (["01", "123", "0123"], [1], []),
        (["019", "129"], [1], []),
        (["012", "12"], [], [1]),  # Site 1 may have followed everyone to the end.
        (["01", "012", "013", "0123"], [], []),
        (["01", "0", "02", "012"], [], []),
        (["12", "12", "123"], [], []),
    ],
)
def test_a_site_with_more_codes_hides_no_conflict(tables, codes, stopped, doubted):
    scans = dict(enumerate(scan_registries(tables, codes)))
    grave, mild = compare_sites(scans, tables.scheme.data, print)
    assert [each.site for each in grave] == stopped
    lacking = {each.site for each in mild if "has no 0 in `e`" in each.phrase}
    assert sorted(lacking - {*stopped}) == doubted


def test_a_site_with_more_codes_lets_no_late_site_in(tables):
    usual, wide, shifted = scan_registries(tables, ["01", "0123", "12"])
    record = Record()
    record.scans = {"0": usual, "1": wide, "2": usual}

    def review(new):
        return [*review_table(tables.scheme.data, [usual, wide, usual], record, 2, new)]

    assert review(wide) == []
    with pytest.raises(ValueError, match="`e` as 1, 2, but before as 0, 1"):
        review(shifted)


def test_a_site_is_told_how_to_recode_its_own_event(tables):
    with pytest.raises(DataError, match=r"`event_class`.*`codes` in a `--site-data`"):
        open_sites(tables, {}, {"e": E + 1})


def test_other_codes_are_noticed_at_a_site_with_few_deaths(tables):
    # The code 2 and the number of events are both withheld, so only the 1 is told.
    data = open_sites(tables, {}, {"e": [2] * 3 + [1] * 57}, "event_class = 1", rows=5)
    assert "site 1 has the event in nearly all its rows" in list_doubts(tables, data)
    data = open_sites(tables, {}, {"e": [1] * 3 + [0] * 57}, "event_class = 1", rows=5)
    assert "nearly all" not in list_doubts(tables, data)


def test_the_names_of_persons_stay_when_a_condition_tests_them(tables):
    own = {"z": ["ann", "bob", "cy", "dee"] * 15}
    settings = "group = z; where = [among(column = z, values = [cy], exclude = true)]"
    data = open_sites(tables, own, own, settings, rows=5)
    assert "bob" not in json.dumps(data.fingerprint.scans[0])


def test_a_described_column_that_is_not_in_use_stays_unnamed(tables, in_process):
    options = {"variable_value_labels": {"hiv": {0: "no", 1: "yes", 2: "untested"}}}
    for site in range(2):
        write(tables.folder / f"t{site}.dta", BASE | {"hiv": [0, 1, 2] * 20}, **options)
    codes = SiteCode("no", (0,)), SiteCode("yes", (1, 2))
    description = SiteData(columns=(SiteColumn("hiv", codes=codes),))
    data = tables.open(STUDY, "cox { }", descriptions=lambda _: description)
    assert "hiv" not in json.dumps([data.fingerprint.doubts, data.fingerprint.scans])


def test_masks_add_up_no_mean_that_too_few_sites_give(tables):
    data = open_sites(tables, {"z": Z}, {"z": [2] * 55 + [*Z[:5]]}, "weight = z")
    full, withheld = map(blank_scan, data.fingerprint.scans.values())
    assert list_rough([full, withheld]) == ["x", "y"]
    assert list_rough([full, full, withheld]) == ["x", "y"]
    assert list_rough([full, full, full, withheld]) == ["x", "y", "z"]


RARE = np.tile([0, 0, 0, 0, 1], 12)
LOGISTIC = "partition = files; inputs = [x]"


def scan_sites(tables, name, first, second, masked=True, rows=None):
    """Returns the scans of two sites that differ only in one column."""
    for site, column in enumerate((first, second)):
        tables.write(f"t{site}.csv", **BASE | {name: column})
    study = (LOGISTIC, "logistic { }") if name == "y" else (STUDY, "cox { }")
    clause = "{ centralization = allreduce(masked = true) }" if masked else "{ }"
    text = tables.write_scheme(*study).removesuffix("{ }") + clause
    policies = [Policy(rows=rows)] if rows else []
    data = open_scheme_data(load_text(text)[0], tables.folder, policies=policies)
    return data.fingerprint.scans


def compare_with_totals(scans):
    """Returns what site 1 finds, which sees only its own sums and the totals."""
    rough, layout = list_rough([*map(blank_scan, scans.values())]), to_scan(scans[0])[0]
    sums = [
        moments.list_sums(x, layout) + moments.list_rough_sums(x, rough)
        for x in scans.values()
    ]
    totals = [a + b for a, b in zip(*sums, strict=True)]
    return dict(moments.find_unlike_columns(layout, sums[1], totals, rough))


@pytest.mark.parametrize("name", ["e", "y", "x"])
def test_swapped_codes_are_noticed_under_masks(tables, name):
    scans = scan_sites(tables, name, RARE, 1 - RARE)
    phrase = "0.8 (sd 0.4), but the others together as 0.2 (sd 0.4): check its codes"
    assert compare_with_totals(scans) == {name: f"`{name}` as {phrase}"}
    assert not any(blank_scan(scans[1]).extras.scales.values())
    grave, [mild] = compare_sites(scans, None, print)  # As in a simulation.
    assert not grave and mild.column == name and "check its codes" in mild.phrase
    assert not compare_with_totals(scan_sites(tables, name, RARE, RARE | RARE[::-1]))


def test_swapped_value_labels_stop_a_masked_run(tables, in_process):
    for site, words in enumerate((["alive", "dead"], ["dead", "alive"])):
        labels = {"e": dict(enumerate(words))}
        write(tables.folder / f"t{site}.dta", BASE, variable_value_labels=labels)
    scans = tables.open(STUDY + "event_class = 1", "cox { }").fingerprint.scans
    grave, _ = compare_sites({k: blank_scan(x) for k, x in scans.items()}, None, print)
    assert [each.column for each in grave] == ["e"]


@pytest.mark.parametrize(("masked", "rows"), [(False, None), (True, 13)])
def test_a_share_is_sent_only_under_masks_and_within_the_policy(tables, masked, rows):
    scans = scan_sites(tables, "e", RARE, E, masked, rows)
    assert ["e" in to_scan(x).extras.scales for x in scans.values()] == [False, masked]


def test_a_scan_without_extras_still_guards_its_units(tables):
    def scan(**own):
        scans = open_sites(tables, {}, own, "event_class = 1").fingerprint.scans
        return json.loads(json.dumps(scans[1]))

    usual, record = scan(), Record()
    record.scans = {"0": usual, "1": usual[:4]}

    def review(new):
        return [*review_table(tables.scheme.data, [usual] * 2, record, 1, new)]

    with pytest.raises(ValueError, match="`x` as"):
        review(scan(x=BASE["x"] * 100))
    # The event was never compared, so the run may have had these codes all along.
    assert "`e` as 1, 2" in review(scan(e=E + 1))[0]


def test_rare_values_stay_and_the_rest_is_in_the_consent(tables):
    own = {"z": ["1", "icu"] * 28 + ["burns"] * 4}
    data = open_sites(tables, own, own, AMONG, rows=5)
    scan = data.fingerprint.scans[0]
    assert "burns" not in json.dumps(scan)
    assert list_names(scan, {})["values of `z`"] == ["`1`", "`icu`"]
    told = "\n".join(describe_statistics(tables.scheme, data))
    assert "the names of 4 columns: `x`, `y`, `e`, `z`" in told
    assert "the values of 2 columns: `e`, `z`" in told
    assert "the kind and the column of each doubt" in told


WORDS = np.array(["alive", "dead"])


@pytest.mark.parametrize(
    ("first", "second", "settings", "doubt"),
    [
        (
            {"z": SORTED},
            {"z": SORTED * 2},
            AMONG.replace("[1]", "[1], exclude = true"),
            "names in `z`",
        ),
        ({}, {"e": E * 0}, "", "at site 1, no row has the event in `e`"),
        (
            {},
            {"e": [None, 1] * 30},
            "missing = drop",
            "at site 1, every row has the event",
        ),
        (
            {},
            {"e": [0, 1, 99] * 20},
            "event_class = 1",
            "at site 1, several values of `e`",
        ),
        ({}, {"x": [*range(59), 1711]}, "", "at site 1, one of the last rows"),
        (
            {"z": WORDS[E]},
            {"z": ["dead", "NULL"] * 30},
            "categories = [z]",
            "at site 1, a word in `z`",
        ),
        ({"z": Z}, {"z": Z * 2.2}, WITHIN, "% of its rows by `where`, but site"),
        (
            {"e": [0, 0, 0, 1] * 15},
            {"e": [1, 1, 1, 0] * 15},
            "",
            "site 1 has the event in 75 %",
        ),
        ({}, {"x": BASE["x"] * 2.2}, "", "site 1 has `x` as"),
    ],
)
def test_doubts_are_stored_for_the_report(tables, first, second, settings, doubt):
    doubts = list_doubts(tables, open_sites(tables, first, second, settings))
    assert doubt in doubts
    assert "at site 0" not in doubts


def test_tables_that_agree_raise_no_doubt(tables):
    assert not list_doubts(tables, open_sites(tables, {"z": Z}, {"z": Z}, WITHIN))


def test_nothing_new_about_rows_leaves_under_privacy(tables):
    tables.write(x=[*range(59), 1711], y=E)
    assert tables.open("batch = 4", "mlp { }").fingerprint.doubts
    private = (
        "mlp { }\ntrain { privacy = private(epsilon = 3, delta = 1e-5, clip = 1) }"
    )
    assert not tables.open("batch = 4", private).fingerprint.doubts
    # Which of the scheme's values a site lacks leaves it even so.
    tables.write(x=[*range(59), 1711], y=E, z=SORTED)
    tables.write("t1.csv", x=BASE["x"], y=E, z=SORTED * 2)
    settings = (
        "batch = 4; partition = files; where = [among(column = z, values = [0, 1])]"
    )
    assert tables.open(settings, private).fingerprint.doubts == [(1, "unmatched", "z")]


def test_values_beyond_the_known_ones_are_doubted(tables):
    tables.write(x=BASE["x"], y=E, z=WORDS[E])
    known = "within(column = x, minimum = 0, maximum = 60), "
    known += "among(column = z, values = [dead])"
    data = tables.open(f"batch = 4; categories = [z]; known = [{known}]", "mlp { }")
    assert data.fingerprint.doubts == [(None, "unlisted", "x"), (None, "unlisted", "z")]


@pytest.mark.parametrize("doubts", [[["new", "x"]], [["alike", 1]], [["alike"]], "ab"])
def test_malformed_doubts_are_refused(doubts):
    summary = {"counts": [[9, 0, []]], "classes": None, "shapes": {"x": ["int8", [1]]}}
    check_summary(summary | {"doubts": [["alike", "x"]]}, ())
    with pytest.raises(ValueError, match=r"doubt|not list|unpack"):
        check_summary(summary | {"doubts": doubts}, ())


def make_study(folder, monkeypatch, tables, model, settings, replicas=""):
    text = f"""model {model}
        data table {{ files = "site{{site}}.csv"; target = y; held_out = 0.0
            {STUDY} {settings} }}
        mesh {{ site = 3 }}
        replicas over site {{ {replicas} }}"""
    study = Consortium(folder, text, monkeypatch)
    for site, own in enumerate(tables):
        Tables(folder / f"site{site}").write(f"site{site}.csv", **BASE | own)
    return study


def test_a_served_study_reports_its_doubts_without_values(tmp_path, monkeypatch, fp64):
    usual = {"e": WORDS[E], "x": [None] * 6 + [*BASE["x"][6:]]}
    tables = [usual, {"e": WORDS[E]}, {"e": ["alive"] * 58 + ["deceased"] * 2}]
    model = "kaplan_meier { every = 300; until = 900 }"
    study = make_study(
        tmp_path, monkeypatch, tables, model, "event_class = dead; missing = drop"
    )
    study.train()
    doubt = "t site 2, no row has a value that the scheme names in `e`"
    assert study.coordinator.count(doubt) == 1
    for folder in (study.run_dir, study.site_dir(0)):
        report = report_run(folder)
        assert report.warnings.count(f"A{doubt}.") == 1
        assert {"warning": f"A{doubt}."} in diamond.tabulate(folder, "warnings")
        assert diamond.tabulate(folder, "gaps") == [{"site": 0, "column": "x"}]
        assert "At site 0, the incomplete rows lack `x`." in report.sections[0].notes
    stored = (x.read_text() for x in study.run_dir.rglob("*.json"))
    assert "deceased" not in "".join([*stored, *study.coordinator.notes])
    assert study.sites[2].count("deceased")


@pytest.mark.slow
def test_masked_sites_compare_their_units(tmp_path, monkeypatch, fp64):
    usual = {"z": np.tile(Z, 2), "e": np.tile(RARE, 2)}
    usual |= {name: np.tile(BASE[name], 2) for name in "xy"}
    tables = [usual, usual | {"e": 1 - usual["e"]}, usual | {"y": usual["y"] * 24}]
    masked = "centralization = allreduce(masked = true)"
    settings = f"{WITHIN}; group = x"
    study = make_study(tmp_path, monkeypatch, tables, "cox { }", settings, masked)
    study.train(Policy(rows=1))
    warnings = "\n".join(report_run(study.run_dir).warnings)
    assert "At site 2, `y` is far from" in warnings
    assert "At site 1, `e` is far from" in warnings
    assert "`z`" not in warnings
    assert "the rows of one 'x' as independent" in warnings
    record = json.loads((study.run_dir / "sites" / "record.json").read_text())
    assert record["scans"]["2"][3:] == [
        [{}, {}],
        [{}, {"e": [], "x": [], "y": [], "z": []}, {"e": ["0", "1"]}, {}],
    ]


@pytest.mark.slow
def test_sites_are_compared_while_another_refuses(tmp_path, monkeypatch, fp64):
    tables = [{}, {"e": E + 1}, {}]
    study = make_study(tmp_path, monkeypatch, tables, "cox { }", "event_class = 1")

    def refuse_and_return():
        with pytest.raises(DataError, match="policy"):
            study.join(2, Policy(columns=("x",)))
        study.coordinator.wait_for("so far, site 1 has `e` as 1, 2, but site 0 as 0, 1")
        study.join(2)

    def mend_and_return():
        # Only once all sites are there is the one with the other codes turned away.
        with pytest.raises(Failure, match="`e` as 1, 2"):
            study.join(1)
        Tables(tmp_path / "site1").write("site1.csv", **BASE)
        study.join(1)

    joins = partial(study.join, 0), mend_and_return, refuse_and_return
    futures = [*map(study.start, joins)]
    study.serve()
    for future in futures:
        future.result(PATIENCE)
    assert not report_run(study.run_dir).warnings
