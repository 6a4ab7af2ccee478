"""The parsed options of `diamondc launch`.

`launch` has several modes: a scheme on one JAX mesh, a scheme on independent actors, a
Python script, and a job file for a scheduler. Each mode forwards some options to its
worker processes and rejects others. `LaunchOptions` does both by flag name.
"""

from pathlib import Path
from typing import NamedTuple

from diamond.runtime.cli.options import DEFAULT_HEARTBEAT_SECONDS
from diamond.runtime.failures import SetupError

# Arguments that make a Python interpreter run `diamondc`.
DIAMONDC_ARGS = ("-m", "diamond.runtime.cli")
# Every other flag is stored in the field of the same name.
_FIELD_BY_FLAG = {
    "--set": "overrides",
    "--format": "output_format",
    "--heartbeat": "heartbeat_timeout",
    "--print": "scheduler",
    "--spares": "num_spares",
    "--patience": "patience_seconds",
    "--rejoin": "rejoin_seconds",
    "--ray": "ray_address",
    "--plugin": "plugin_files",
    "--policy": "policy_file",
    "--devices": "num_devices",
}


class HostRange(NamedTuple):
    """The value of `--hosts MIN:MAX`. `--hosts N` only sets `maximum`."""

    minimum: int | None
    maximum: int


class LaunchOptions(NamedTuple):
    """One field per parameter of `diamondc launch`, as documented in its `--help`.

    The defaults must match the command's: a field at its default counts as not given.
    """

    file: str
    hosts: HostRange
    max_restarts: int
    engine: str = "mesh"
    script_arguments: tuple[str, ...] = ()
    out: Path | None = None
    num_devices: int | None = None
    overrides: tuple[str, ...] = ()
    policy_file: str | None = None
    plugin_files: tuple[str, ...] = ()
    output_format: str = "text"
    interface: str | None = None
    heartbeat_timeout: int = DEFAULT_HEARTBEAT_SECONDS
    overlap: bool | None = None
    resize: bool = False
    change: bool = False
    tensorboard: bool = False
    patience_seconds: float | None = None
    rejoin_seconds: float | None = None
    num_spares: int | None = None
    ray_address: str | None = None
    resources: dict[str, float] | None = None
    scheduler: str | None = None

    @property
    def is_elastic(self) -> bool:
        """Whether `--hosts` allows the number of hosts to vary."""
        min_hosts, max_hosts = self.hosts
        return min_hosts is not None and min_hosts < max_hosts

    def to_arguments(self, *flags: str) -> list[str]:
        """Converts options back to command-line arguments, omitting defaults.

        Args:
            *flags: Flags to convert, in output order.

        Example:
            >>> args = LaunchOptions(
            ...     "a.diamond", HostRange(None, 2), 3, num_devices=4, overlap=False
            ... )
            >>> args.to_arguments("--devices", "--resize", "--overlap")
            ['--devices', '4', '--no-overlap']
        """
        arguments = []
        for flag in flags:
            name = _FIELD_BY_FLAG.get(flag, flag.removeprefix("--"))
            value = getattr(self, name)
            if value == self._field_defaults[name]:
                continue
            if isinstance(value, bool):
                arguments.append(flag if value else f"--no-{name}")
            elif isinstance(value, tuple):  # A repeatable option such as `--set`.
                for text in value:
                    arguments += [flag, text]
            else:
                arguments += [flag, str(value)]
        return arguments

    def reject(self, *flags: str, reason: str) -> None:
        """Fails if any of `flags` has a non-default value.

        Raises:
            SetupError: With the first such flag, followed by `reason`.
        """
        if arguments := self.to_arguments(*flags):
            raise SetupError(f"{arguments[0]} {reason}")
