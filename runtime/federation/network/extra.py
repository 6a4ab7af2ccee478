"""Checks that the optional libraries which this folder imports are installed."""

from importlib.util import find_spec

from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.failures import SetupError

_PACKAGES = {"grpc": "grpcio", "cryptography": "cryptography"}  # by their modules


def require_extra() -> None:
    """Raises `SetupError` unless the optional dependencies for sites are there."""
    missing = [name for module, name in _PACKAGES.items() if not find_spec(module)]
    if missing:
        raise SetupError(
            f"training across sites needs {' and '.join(missing)}: run "
            f"`{format_extra_command('sites')}`"
        )
