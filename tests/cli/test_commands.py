"""What `check`, `fmt`, `explain` and `compile` print, and how they end."""

import json
import os
import re
import subprocess
import sys

import pytest

from diamond.compiler.program.certificate.certify import CertificateError

HEAVY = {"jax", "jaxlib", "numpy", "flax", "optax", "orbax", "rich", "sklearn"}

IMPORTED = """
import sys
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
code = run_guarded(diamondc, sys.argv[1:])
loaded = {name.partition(".")[0] for name in sys.modules}
print(code, *sorted(loaded), file=sys.stderr)
"""


def broken(scheme):
    scheme.write_text(scheme.read_text().replace("every = 3", "evry = 3"))
    return scheme


# Imports


@pytest.mark.parametrize(
    "arguments",
    [["--help"], ["run", "--help"], ["check", "FILE"], ["fmt", "--check", "FILE"]],
    ids=" ".join,
)
def test_light_commands_import_nothing_heavy(scheme, arguments):
    arguments = [str(scheme) if each == "FILE" else each for each in arguments]
    done = subprocess.run(
        [sys.executable, "-c", IMPORTED, *arguments],
        capture_output=True,
        text=True,
        check=True,
    )
    _, *loaded = done.stderr.splitlines()[-1].split()
    assert not HEAVY & set(loaded)
    assert {"click", "diamond"} <= set(loaded)


@pytest.mark.parametrize(
    "command", ["check", "cite", "compare", "compile", "explain", "fmt", "run"]
)
def test_a_script_is_not_parsed_as_a_scheme(call, tmp_path, command):
    script = tmp_path / "train.py"
    script.write_text("import diamond\n" * 100)
    code, out, err = call(command, script)
    assert (code > 0, out) == (True, "")
    assert err.startswith(
        f"error[D001]: cannot read `{script}`: it is a Python script, not a scheme\n"
    )
    assert "--plugin" in err
    assert err.endswith("\n1 error\n")


# check


def test_check_of_a_good_scheme(call, scheme):
    code, out, err = call("check", scheme)
    assert (code, out, err) == (0, "1 scheme checked, no errors\n", "")
    scheme.write_text('data arrays { file = "missing.npz" }')
    assert "the data was not read" in call("check", scheme)[1]
    scheme.write_text('data text { sources = [source(name = a, files = "a.txt")] }')
    assert "the data was not read" in call("check", scheme)[1]


def test_check_reports_every_file(call, scheme, tmp_path):
    other = tmp_path / "other.diamond"
    other.write_text(scheme.read_text().replace("mlp", "mlpp"))
    code, out, err = call("check", broken(scheme), other)
    assert (code, out) == (1, "")
    assert "tiny.diamond:21:" in err
    assert "other.diamond:3:7" in err


def test_check_as_json(call, scheme):
    code, out, err = call("check", broken(scheme), "--format", "json")
    assert (code, err) == (1, "")
    (found,) = json.loads(out)
    assert found["file"] == str(scheme)
    assert found["span"]["line"] == 21
    assert "evry" in found["message"]


def test_check_judges_overrides(call, scheme):
    assert call("check", scheme, "--set", "train.steps=5")[0] == 0
    code, _, err = call("check", scheme, "--set", "train.steps=many")
    assert code == 1
    assert "many" in err


def test_a_missing_file_is_a_wrong_call(call, tmp_path):
    code, out, err = call("check", tmp_path / "nowhere.diamond")
    assert (code, out) == (2, "")
    assert "error[D001]" in err


def test_color_only_where_it_is_wanted(call, scheme, monkeypatch):
    assert "\x1b[" not in call("check", broken(scheme))[2]
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert "\x1b[" in call("check", scheme)[2]
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b[" not in call("check", scheme)[2]


# fmt


def messy(scheme):
    scheme.write_text(
        scheme.read_text().replace("  site = 2\n  host = 2", " site=2 # two\n host=2")
    )
    return scheme


def test_fmt_writes_in_place_and_is_done_after_once(call, scheme):
    code, _, err = call("fmt", messy(scheme))
    assert (code, err) == (0, "1 file reformatted\n")
    assert "site = 2  # two" in scheme.read_text()
    assert call("fmt", scheme)[2] == "1 file unchanged\n"


def test_fmt_keeps_the_file_mode_and_leaves_nothing_behind(call, scheme):
    messy(scheme).chmod(0o600)
    call("fmt", scheme)
    assert scheme.stat().st_mode & 0o777 == 0o600
    assert list(scheme.parent.iterdir()) == [scheme]


def test_fmt_check_changes_nothing(call, scheme):
    before = messy(scheme).read_text()
    code, out, err = call("fmt", "--check", scheme)
    assert (code, out) == (1, f"would reformat {scheme}\n")
    assert err == "1 file would be reformatted\n"
    assert scheme.read_text() == before


def test_fmt_diff_shows_the_change(call, scheme):
    code, out, _ = call("fmt", "--diff", messy(scheme))
    assert code == 1
    assert "- site=2 # two\n" in out
    assert "+  site = 2  # two\n" in out


def test_fmt_of_stdin(scheme):
    command = [sys.executable, "-m", "diamond.runtime.cli", "fmt", "-"]
    done = subprocess.run(
        command, input="mesh{host=4}", capture_output=True, text=True, check=True
    )
    assert done.stdout == "mesh { host = 4 }\n"


def test_fmt_leaves_a_broken_file_and_goes_on(call, scheme, tmp_path):
    bad = tmp_path / "bad.diamond"
    bad.write_text("mesh {{")
    code, _, err = call("fmt", bad, messy(scheme))
    assert code == 1
    assert "error[D" in err
    assert "1 file reformatted" in err
    assert bad.read_text() == "mesh {{"


# explain and compile


def test_explain_of_a_code(call):
    code, out, err = call("explain", "D021")
    assert (code, err) == (0, "")
    assert out.startswith("D021: unknown argument\n\n")
    assert "**Fix**: " in out
    code, out, err = call("explain", "D021", "--certify")
    assert (code, out) == (2, "") and "takes no option except --format" in err
    code, out, err = call("explain", "D999")
    assert (code, out) == (2, "")
    assert "there is no diagnostic `D999`" in err


def test_explain_tells_of_mesh_bytes_and_equations(call, scheme):
    code, out, _ = call("explain", scheme, "--show", "equations,traffic")
    assert code == 0
    assert "site  2  replicas that may differ between steps" in out
    assert "all-gather of int8" in out
    assert "gradient of the mean loss" in out


def test_explain_certifies(call, scheme):
    code, out, _ = call("explain", scheme, "--certify", "--format", "json")
    assert code == 0
    data = json.loads(out)
    assert set(data["wire_bytes_per_step"]) == {"site", "host"}
    assert {row["dtype"] for row in data["certificate"]} == {"s8", "f32"}


def test_a_program_that_differs_from_its_plan_is_our_bug(call, scheme, monkeypatch):
    def differ(program):
        raise CertificateError("host.gradients: all-reduce of f32[9], not of f32[8]")

    monkeypatch.setattr("diamond.compiler.program.program.Program.certify", differ)
    code, out, err = call("explain", scheme, "--certify")
    assert (code, out) == (70, "")
    assert err == "error: host.gradients: all-reduce of f32[9], not of f32[8]\n"


def test_explain_needs_no_devices(call, scheme):
    assert call("explain", scheme, "--set", "mesh.host=16")[0] == 0


def test_the_number_of_devices_is_held_against_the_mesh(call, scheme):
    named = "--set", "hardware.device=h200"
    code, out, _ = call("explain", scheme, "--devices", "4", *named)
    assert code == 0
    assert "(compiled for CPUs; for h200, use --certify alone)" in out
    code, _, err = call("explain", scheme, "--devices", "8")
    assert code == 2
    assert "the mesh (site = 2, host = 2) has 4 devices" in err
    assert "use 1, 2 or 4, or change the mesh, with --set mesh.site=4" in err


@pytest.mark.slow
def test_what_is_late_crosses_on_twins(call, tmp_path, scheme):
    rule = "replicas.site.consistency=local(every = 4, delay = 2)"
    late = ["--overlap", "--set", rule, "--set", "replicas.site.compression=none"]
    code, _, err = call("run", scheme, "--out", tmp_path / "out", *late)
    assert code == 0
    assert "exchanges over `site` overlap with the next steps" in err
    code, _, err = call("run", scheme, "--out", tmp_path / "other", "--overlap")
    assert code == 1
    assert "it needs `pipelined`, or `local` with a delay" in err


ENSEMBLE = """\
model transformer { layers = 1; width = 8; heads = 2; context = 16 }
data text { batch = 4 }
train { steps = 3 }
mesh { seat = 2 }
parallelism { ensemble over seat }
distill { steps = 2 }
"""


@pytest.mark.slow
def test_explain_tells_of_the_student_of_an_ensemble(call, tmp_path):
    path = tmp_path / "seats.diamond"
    path.write_text(ENSEMBLE)
    code, out, _ = call("explain", path)
    assert code == 0
    assert re.search(r"a student of [\d,]+ parameters is distilled", out)
    out = call("explain", path, "--show", "equations")[1]
    assert "seats_student: 2 devices, 2 steps of 4 examples" in out


def test_a_student_that_does_not_fit_the_data_is_refused_before_any_step(
    call, tmp_path
):
    path = tmp_path / "seats.diamond"
    small = "model = transformer(layers = 1, width = 8, heads = 2, context = 8)"
    path.write_text(ENSEMBLE.replace("distill {", f"distill {{ {small};"))
    for command in ("explain", "run"):
        code, _, err = call(command, path)
        assert code == 1
        assert "`context` of `transformer` is 8" in err


@pytest.mark.slow
def test_hardware_that_is_not_there_is_planned_for_and_certified(scheme):
    more = ["--devices", "64", "--set", "mesh.host=32", "--set", "data.batch=64"]
    command = [sys.executable, "-m", "diamond.runtime.cli", "explain", str(scheme)]
    env = {name: value for name, value in os.environ.items() if name != "XLA_FLAGS"}
    done = subprocess.run(
        [*command, *more], capture_output=True, text=True, check=True, env=env
    )
    assert "certified: 2 compiled programs and the plan agree" in done.stdout
    assert "host.gradients: all-reduce over host of f32[" in done.stdout


@pytest.mark.parametrize(
    ("form", "start"),
    [
        ("ast", '{\n  "node": "File"'),
        ("scheme", "scheme tiny\n"),
        ("plan", "plan "),
        ("jaxpr", "// a step with host.gradients\n"),
        ("stablehlo", "// a step with host.gradients\nmodule @"),
        ("hlo", "// a step with host.gradients\nHloModule"),
    ],
)
def test_compile_prints_each_form(call, scheme, form, start):
    code, out, _ = call("compile", scheme, "--emit", form)
    assert code == 0
    assert out.startswith(start)


def test_a_scheme_that_is_printed_loads_back(call, scheme, tmp_path):
    arguments = ("--emit", "scheme", "--set", "train.steps=7")
    _, out, _ = call("compile", scheme, *arguments)
    assert "steps = 7" in " ".join(out.split())
    assert "int8(block = 64, feedback = true, exclude = [])" in out
    again = tmp_path / "again.diamond"
    again.write_text(out)
    assert call("compile", again, "--emit", "scheme")[1] == out
