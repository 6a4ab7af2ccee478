"""The layout: links in the import package, and arrows that never point back."""

import ast
import functools
import re
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import diamond
from diamond.dsl.vocabulary.registry import FAMILIES

ROOT = Path(__file__).parent.parent
ORDER = ("grammar", "dsl", "compiler", "runtime")
# The entries of each folder, from the ground up: one may import only those before it.
LAYERS = {
    "dsl": """
        records signatures diagnostics foreign vocabulary needs support_table
        support stand_ins syntax
        legality check emit plugins cite override_paths overrides domains
        merge source_map bases fixes load holes
    """,
    "compiler": """
        backend plan kernels exchange parallelism optimizers transformation
        step step/offload passes cost program actors
    """,
    "runtime": """
        failures base/system base/storage base/console gpus devices
            base/targets base/processes base/run_storage base/weights base/supervisor
        core/data core/models core/reference core/tasks core/checkpoints core/training
        extensions/buckets extensions/external_models extensions/tables
            extensions/statistics extensions/policy extensions/privacy
        assembly inference actors federation
        tools/comparison tools/monitoring tools/autoconfig tools/doctor
            tools/sweeps tools/reports tools/explanation tools/editor
        cli
    """,
    "runtime/federation": """
        network messages spec state base_model replicas stages generation disclosure
        copies decoding site coordinator
    """,
    "compiler/backend": """
        device_grid cores processor compat folding collector random_bits labels
    """,
}
UPGRADE = "runtime/upgrade"
HEAVY = {"jax", "jaxlib", "numpy", "flax", "optax", "orbax", "rich", "sklearn"}


@functools.cache
def parse_imports(path):
    nodes = ast.walk(ast.parse(path.read_text()))
    return [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]


def imports_of(path):
    """Yields every module that a file imports, wherever the statement stands."""
    for node in parse_imports(path):
        if isinstance(node, ast.Import):
            yield from (name.name for name in node.names)
        if isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: a relative import"
            yield node.module


@functools.cache
def modules_of(path):
    """Returns the modules of ours that a file imports, by name or out of a folder."""
    found = set()
    for node in parse_imports(path):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("diamond."):
            for name in node.names:
                parts = (*node.module.split(".")[1:], name.name)
                file = ROOT.joinpath(*parts)
                is_module = file.is_dir() or file.with_suffix(".py").exists()
                found.add(".".join(("diamond", *(parts if is_module else parts[:-1]))))
    return found


@pytest.mark.parametrize("name", ORDER)
def test_each_folder_is_linked_into_the_package(name):
    link = ROOT / "diamond" / name
    assert link.is_symlink()
    assert link.readlink() == Path("..") / name


@pytest.mark.parametrize("name", ORDER)
def test_no_arrow_points_back(name):
    allowed = {f"diamond.{each}" for each in ORDER[: ORDER.index(name) + 1]}
    for path in (ROOT / name).rglob("*.py"):
        ours = [each for each in imports_of(path) if each.startswith("diamond")]
        strange = {".".join(each.split(".")[:2]) for each in ours} - allowed
        assert not strange, path


def test_the_python_api_does_not_import_the_command_line():
    for path in (ROOT / "diamond").glob("*.py"):
        assert not [x for x in modules_of(path) if ".runtime.cli" in x], path


def find_entry(module, folder):
    """Returns the entry of `LAYERS` that has a module, or None outside the folder."""
    path = module.removeprefix("diamond.").replace(".", "/")
    # Each migration stands beside what it migrates, so that folder is no layer.
    if not path.startswith(f"{folder}/") or path.startswith(UPGRADE):
        return None
    parts = path.removeprefix(f"{folder}/").split("/")
    inner = "/".join(parts[:2])
    return inner if inner in LAYERS[folder].split() else parts[0]


@pytest.mark.parametrize("folder", LAYERS)
def test_no_arrow_points_back_inside_a_folder(folder):
    order, found = LAYERS[folder].split(), set()
    for path in (ROOT / folder).rglob("*.py"):
        entry = find_entry(_module_of(path), folder)
        imported = {find_entry(x, folder) for x in modules_of(path)} - {None}
        if path.is_relative_to(ROOT / UPGRADE):
            continue
        # A folder that only gathers a layer has nothing but its docstring.
        if path.name == "__init__.py" and entry not in order:
            assert entry is None or not imported, path
            continue
        found.add(entry)
        assert entry in order, f"{path} has no place in the layers"
        assert imported <= {*order[: order.index(entry) + 1]}, path
    assert found == set(order)


def test_no_files_import_each_other_in_a_circle():
    files = [path for name in ORDER for path in (ROOT / name).rglob("*.py")]
    names = {"diamond." + _module_of(path): path for path in files}
    graph = {name: modules_of(path) & set(names) for name, path in names.items()}
    # Imports are found both by name and out of a folder.
    assert graph["diamond.runtime.base.storage.event_log"] >= {
        "diamond.runtime.base.storage.run_layout",
        "diamond.runtime.base.storage.files",
    }
    tuple(TopologicalSorter(graph).static_order())


def _module_of(path):
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(part for part in parts if part != "__init__")


def test_only_the_migrations_name_an_earlier_format():
    numbered = re.compile(
        r"(?i)(?<![a-z])formats?[ _](up to )?\d\b"
        r"|\b(release|diamond|diamondc)s? (up to )?0\.\d\.\d"
        r"|\b(before|of) versions? \d\b(?!\.)"
        r"|\bLAST_FORMAT\b|\bbegan_by\b"
        r"|(\.format|\bbegan_in|\[.format.\]) ([<>=!]=?|(not )?in) \(?\d"
    )
    files = [path for name in ORDER for path in (ROOT / name).rglob("*.py")]
    found = {
        path.relative_to(ROOT).as_posix()
        for path in (*files, *(ROOT / "diamond").glob("*.py"))
        # A comment may break its line between the word and the number.
        if numbered.search(re.sub(r"\s*\n[\s#]*", " ", path.read_text()))
    }
    assert f"{UPGRADE}/runs.py" in found
    # That file cites a version of a paper.
    others = {name for name in found if not name.startswith(UPGRADE)}
    assert others == {"runtime/tools/autoconfig/published.py"}


def test_the_actors_name_no_extension():
    for path in (ROOT / "runtime" / "actors").rglob("*.py"):
        assert not [x for x in modules_of(path) if ".extensions." in x], path


def test_the_digits_train_without_any_extension(tmp_path):
    (tmp_path / "digits.diamond").write_text(
        "model mlp { layers = 0 }; data digits { batch = 8 }; train { steps = 1 }"
    )
    hidden = [f"diamond.runtime.{name}" for name in ("extensions", "federation")]
    program = f"""
import sys
sys.modules.update(dict.fromkeys({hidden}))
import diamond
from diamond.runtime.cli import main
assert diamond.run(diamond.load("digits.diamond"), "script", progress=False).steps == 1
sys.argv[1:] = "run", "digits.diamond", "--out", "run"
main()
"""
    subprocess.run([sys.executable, "-c", program], check=True, cwd=tmp_path)
    assert (tmp_path / "run/checkpoints/step-00000001").is_dir()


def test_exchanges_know_nothing_of_how_a_copy_is_cut_up():
    for path in (ROOT / "compiler" / "exchange").rglob("*.py"):
        found = {each for each in imports_of(path) if "compiler.parallelism" in each}
        assert not found, path


def test_only_one_file_names_the_private_modules_of_jax():
    private = re.compile(r"\bjax\._src|from jax import .*\b_src|(from|import) jaxlib")
    files = (path for name in ORDER for path in (ROOT / name).rglob("*.py"))
    found = [
        path
        for path in (*files, *(ROOT / "diamond").glob("*.py"))
        if private.search(path.read_text())
    ]
    assert found == [ROOT / "compiler/backend/compat/private.py"]


def test_only_one_function_adds_up_a_whole_run():
    files = (ROOT / "runtime").rglob("*.py")
    found = {path for path in files if "price_whole_run(" in path.read_text()}
    folder = ROOT / "runtime/assembly/estimates"
    assert found == {folder / "whole_run.py", folder / "run.py"}


def test_a_warning_has_a_level_and_not_only_a_word():
    files = (ROOT / "runtime").rglob("*.py")
    spelled = {path.name for path in files if '"warning: ' in path.read_text()}
    assert spelled == {"notes.py"}


def test_the_language_imports_nothing_heavy():
    files = list((ROOT / "dsl").rglob("*.py"))
    assert len(files) > 20
    for path in files:
        assert not {each.split(".")[0] for each in imports_of(path)} & HEAVY, path


@pytest.mark.parametrize("family", FAMILIES)
def test_every_term_that_is_built_is_at_hand_in_python(family):
    for row in FAMILIES[family]:
        assert hasattr(diamond, row.term.__name__), row


def test_scipy_is_imported_only_where_it_is_called():
    # It takes a tenth of a start from the cache of compiled programs.
    for path in (path for name in ORDER for path in (ROOT / name).rglob("*.py")):
        for node in parse_imports(path):
            names = [getattr(node, "module", None) or x.name for x in node.names]
            assert node.col_offset or not names[0].startswith(("scipy", "sklearn")), (
                path
            )


def test_training_and_serving_need_no_extra_but_their_own():
    program = """
import sys
extras = "PIL", "pyarrow", "tokenizers", "grpc", "cryptography"
sys.modules.update(dict.fromkeys(extras))
import diamond.runtime.assembly.run, diamond.runtime.actors.launch
import diamond.runtime.cli.commands.explain
import diamond.runtime.federation.replicas.link_bytes
del sys.modules["grpc"], sys.modules["cryptography"]
import diamond.runtime.federation.coordinator.serve
import diamond.runtime.federation.site.join
"""
    subprocess.run([sys.executable, "-c", program], check=True)
