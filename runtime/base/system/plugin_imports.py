"""Lets a plugin's file import the modules beside it, and hides no module from others.

`python FILE` puts the file's folder first on `sys.path`. A `random.py` or `codecs.py`
there would then replace the module of that name for NumPy and JAX too. So a plugin's
folder goes last, and comes first only for the imports that its own files make.
"""

import importlib.util
import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.system.plugin_errors import IMPORTED_PLUGINS, PRIVATE_PREFIX


@dataclass(frozen=True)
class SiblingFinder:
    """An entry of `sys.meta_path`, which serves only the modules of one folder."""

    folder: Path
    warn: Callable[[str], None] = field(compare=False)

    def find_spec(
        self,
        name: str,
        path: Sequence[str] | None = None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        """Returns a module of the folder, if another one there is importing it."""
        spec = None if path else PathFinder.find_spec(name, [str(self.folder)])
        # A folder without `__init__.py` yields to any real module, as in Python.
        if spec is None or spec.origin is None or not self._is_importing():
            return None
        # A plugin that has got a private name leaves its own to the library.
        if PRIVATE_PREFIX + name in sys.modules:
            return None
        if hidden := _describe_other_module(name, self.folder):
            self.warn(as_warning(f"{spec.origin} hides {hidden} `{name}`: rename it"))
        return spec

    def _is_importing(self) -> bool:
        """Returns whether the import under way was made by a module of the folder."""
        for frame, _ in traceback.walk_stack(sys._getframe()):
            module = frame.f_globals.get("__name__", "")
            package = module.removeprefix(PRIVATE_PREFIX).partition(".")[0]
            if module == __name__ or package == "importlib":
                continue
            # The folder may also hold an environment with libraries, further down.
            file = Path(frame.f_code.co_filename).resolve()
            return file.parent == self.folder or self.folder / package in file.parents
        return False


def _describe_other_module(name: str, folder: Path) -> str | None:
    """Says whose module has `name`, if there is one outside of `folder`."""
    if name in sys.stdlib_module_names:
        return "Python's module"
    others = [entry for entry in sys.path if Path(entry).resolve() != folder]
    spec = PathFinder.find_spec(name, others)
    return "the installed module" if spec and spec.origin else None


def add_folder(folder: Path, warn: Callable[[str], None]) -> None:
    """Makes the modules in the resolved folder of a plugin importable."""
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
    if (finder := SiblingFinder(folder, warn)) not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), finder)


def name_module(name: str) -> str:
    """Returns the stem of a plugin, or a private name if a library has that one."""
    if name in sys.modules:
        origin = getattr(sys.modules[name], "__file__", None)
    elif name.isidentifier() and (spec := importlib.util.find_spec(name)):
        origin = spec.origin
    else:
        return name
    is_plugin = origin and str(Path(origin).resolve()) in IMPORTED_PLUGINS
    return name if is_plugin else PRIVATE_PREFIX + name
