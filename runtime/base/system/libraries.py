"""Recognizes errors that come from JAX, Flax, optax and Orbax not fitting each other.

These libraries use each other's internals, so a pair that `pip` accepts may fail to
import. Nothing is checked in advance: versions are read only after an error, and this
module imports none of the libraries.
"""

import contextlib
import shlex
import sys
import traceback
from collections.abc import Iterator

from diamond.runtime.failures import SetupError

PACKAGES = ("jax", "jaxlib", "flax", "optax", "orbax")
# The versions in requirements.lock, which is not installed with the package.
LOCKED_VERSIONS = {
    "jax": "0.12.2",
    "jaxlib": "0.12.2",
    "flax": "0.12.13",
    "optax": "0.2.9",
    "orbax-checkpoint": "0.12.14",
    "numpy": "2.6.0",
}
# An accelerator's plugin must match jaxlib. These extras of jax select the right one.
JAX_EXTRAS = {
    "jax-cuda12-plugin": "cuda12",
    "jax-cuda13-plugin": "cuda13",
    "libtpu": "tpu",
}


class LibraryError(SetupError, ImportError):
    """The installed libraries do not work with each other, or with Diamond.

    The last line of the message is a shell command that installs others.
    """


@contextlib.contextmanager
def explain_library_errors() -> Iterator[None]:
    """Re-raises a library's failure to import as a `LibraryError`."""
    try:
        yield
    except LibraryError:
        raise
    except Exception as error:
        if failure := as_import_failure(error):
            raise failure from error
        raise


def as_import_failure(error: BaseException) -> LibraryError | None:
    """Returns a failure if `error` or one of its causes is a library's failed import.

    The causes matter because the errors of plugins and scripts arrive wrapped.
    """
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, LibraryError):
            return cause
        if library := _find_broken_library(cause):
            module = str(getattr(cause, "name", ""))
            is_private = module.startswith(f"{library}.") and "._src" in module
            subject = f"a private part of {library}" if is_private else library
            return _make_failure(f"{subject} cannot be imported", cause)
        cause = cause.__cause__
    return None


def as_version_failure(error: Exception) -> LibraryError | None:
    """Blames an unexpected error on libraries outside Diamond's ranges, if any are."""
    from importlib import metadata

    from packaging.requirements import Requirement

    unsupported = [
        f"{needed.name} {version}"
        for needed in map(Requirement, metadata.requires("diamondc") or ())
        if needed.name in LOCKED_VERSIONS
        and (version := find_version(needed.name))
        and not needed.specifier.contains(version, prereleases=True)
    ]
    if not unsupported:
        return None
    return _make_failure(f"Diamond does not support {', '.join(unsupported)}", error)


def make_install_command(*requirements: str) -> list[str]:
    """Returns a command that installs packages for the running interpreter."""
    if find_version("pip") is None:  # As in the environments that uv makes.
        return ["uv", "pip", "install", "--python", sys.executable, *requirements]
    return [sys.executable, "-m", "pip", "install", *requirements]


def _find_broken_library(error: BaseException) -> str | None:
    """Returns the library whose import raised `error`, or None for other errors."""
    if isinstance(error, MemoryError):
        return None
    package = ""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        # Any type of error counts here: jax rejects a jaxlib with a `RuntimeError`.
        if package in PACKAGES and frame.f_code.co_name == "<module>":
            return package
    if not isinstance(error, ImportError):
        return None
    name = error.name or ""
    library = name.partition(".")[0]
    is_absent = isinstance(error, ModuleNotFoundError) and name == library
    # A name that only the user's code misses is a mistake in that code.
    is_needed = is_absent or package in ("diamond", *PACKAGES)
    return library if library in PACKAGES and is_needed else None


def _make_failure(problem: str, error: BaseException) -> LibraryError:
    """Words a problem with its error, the installed versions and a way out."""
    installed = {name: find_version(name) for name in LOCKED_VERSIONS}
    versions = ", ".join(f"{n} {v or '(missing)'}" for n, v in installed.items())
    reason = f"{type(error).__name__}: {error}".splitlines()[0]
    command = make_install_command(*_list_pins())
    if installed == LOCKED_VERSIONS:
        advice = (
            "these fit each other, so check the JAX_ variables of the environment, or "
            "install them again:"
        )
        command.append("--force-reinstall")
    else:
        advice = "to install versions that fit each other, run:"
    return LibraryError(
        f"{problem}: {reason}\ninstalled: {versions}\n{advice}\n  {shlex.join(command)}"
    )


def _list_pins() -> list[str]:
    """Returns the locked versions as requirements, with JAX's installed plugins."""
    extras = ",".join(extra for name, extra in JAX_EXTRAS.items() if find_version(name))
    names = {"jax": f"jax[{extras}]"} if extras else {}
    return [f"{names.get(n, n)}=={version}" for n, version in LOCKED_VERSIONS.items()]


def describe_cuda_conflict() -> str | None:
    """Says what to do if cuDNN is installed for two versions of CUDA."""
    if not (find_version("nvidia-cudnn-cu12") and find_version("nvidia-cudnn-cu13")):
        return None
    # To uninstall either would also delete the files that the other needs.
    return (
        "cuDNN is installed for both CUDA 12 and 13, and one has overwritten the "
        "other's files: install Diamond with the extra `cuda` in a new environment"
    )


def find_version(distribution: str) -> str | None:
    """Returns the version of an installed package, or None if it is missing."""
    from importlib import metadata  # slow to import

    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None
