"""Expected runtime errors and their exit codes.

The CLI prints a `Failure` as a plain message and exits with its `exit_code`. Most other
exceptions are reported as bugs. The supervisor of a multi-process run uses the exit
codes to decide whether restarting can help, so this module must not import JAX.
"""

import contextlib
import errno
import os
import re
import signal
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Protocol

from diamond.dsl.diagnostics.wording import format_bytes, format_count

if TYPE_CHECKING:
    from diamond.compiler.plan import Plan
    from diamond.dsl.vocabulary.scheme import Scheme

# A peer counts as lost once it has given no sign of life for this long.
DEFAULT_HEARTBEAT_SECONDS = 30


# No `Error` suffix: `diamond.run` documents this name, and user code catches it.
class Failure(Exception):
    """Base class of errors that the CLI reports without a traceback.

    Attributes:
        exit_code: Exit status of the process.
    """

    exit_code = 3


class InvalidSchemeError(Failure):
    """The training scheme passed static checks but does not fit its model or data."""

    exit_code = 1


class SetupError(Failure):
    """The invocation or machine is unsuitable: flags, devices, paths or versions."""

    exit_code = 2


class PortInUseError(SetupError):
    """Another program is listening on the coordinator's port."""


class UnavailableError(SetupError):
    """A service does not answer, so the same command may succeed later."""

    exit_code = 69  # EX_UNAVAILABLE in <sysexits.h>.


class RunError(Failure):
    """Training failed after it started, e.g. on a NaN loss or a full disk."""


class DataError(RunError, ValueError):
    """The dataset is unreadable or has changed since the run started."""


class _OutOfMemoryError(RunError, MemoryError):
    """Explains an error of memory, and is still one for `is_out_of_memory`."""


class UncertifiedError(Failure):
    """The compiled collectives differ from the planned ones, a bug in Diamond."""

    exit_code = 70  # EX_SOFTWARE in <sysexits.h>.


class RunInterruptedError(Failure):
    """A signal stopped the run. As in shells, the exit code is 128 plus the signal."""

    def __init__(self, message: str, signal_number: int) -> None:
        super().__init__(message)
        self.exit_code = 128 + signal_number


class PeerLostError(Failure):
    """Another process of the run is gone. Rerunning the command resumes training."""

    exit_code = 75  # EX_TEMPFAIL in <sysexits.h>.


class DeviceError(RunError):
    """A device has failed, and only a new process can use it again."""

    exit_code = PeerLostError.exit_code


class NativeAbortError(Failure):
    """Native code called `abort()`, which indicates a bug in Diamond or a library."""

    exit_code = 128 + signal.SIGABRT


class ChildExitError(Failure):
    """A supervised process exited with a code that the parent should pass on."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


@contextlib.contextmanager
def wrap_os_errors(message: str, cls: type[Failure] = SetupError) -> Iterator[None]:
    """Re-raises an `OSError` from the block as `cls("<message>: <reason>")`."""
    try:
        yield
    except OSError as error:
        raise cls(f"{message}: {format_reason(error)}") from error


# TensorStore, Orbax's storage backend, buries the errno in a long message.
_OS_ERROR_CODE = re.compile(r"os_error_code='(\d+)'")


def format_reason(error: Exception) -> str:
    """Summarizes an exception in one line, for use after a colon in a message.

    Example:
        >>> format_reason(FileNotFoundError(2, "No such file or directory", "notes"))
        'no such file or directory'
    """
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    text = str(error).strip() or type(error).__name__
    if isinstance(error, RecursionError) and "JSON" in text:
        return "it is nested too deeply"
    code = _OS_ERROR_CODE.search(text)
    return os.strerror(int(code[1])).lower() if code else text.splitlines()[0]


def truncate_lines(lines: list[str], max_lines: int = 8) -> list[str]:
    """Shortens an indented list in a message, ending it with `and N more`."""
    if len(lines) <= max_lines:
        return lines
    return [*lines[:max_lines], f"  and {len(lines) - max_lines} more"]


OUT_OF_MEMORY_ADVICE = (
    "use a smaller batch, a smaller model or, for text, a shorter context"
)
# Compared by name, so that this module need not import jax.
_JAX_ERRORS = ("XlaRuntimeError", "JaxRuntimeError")
_MEMORY_MESSAGES = ("resource_exhausted", "out of memory")


def is_out_of_memory(error: BaseException) -> bool:
    """Returns whether an exception means that the host or a device ran out of memory.

    Example:
        >>> is_out_of_memory(MemoryError()), is_out_of_memory(KeyError("memory"))
        (True, False)
    """
    if isinstance(error, MemoryError):
        return True
    text = str(error).lower()
    # A program that has run before passes XLA's status on as a plain `ValueError`.
    # TensorStore does the same for a full disk, a quota or too many open files.
    if type(error) is ValueError and text.startswith("resource_exhausted: "):
        code = _OS_ERROR_CODE.search(text)
        return code is None or int(code[1]) == errno.ENOMEM
    is_from_jax = any(base.__name__ in _JAX_ERRORS for base in type(error).__mro__)
    return is_from_jax and any(message in text for message in _MEMORY_MESSAGES)


DEVICE_HAS_FAILED = "the device has failed"
# JAX has no type for a failed device, but its messages quote the driver's code. These
# codes follow a suspend, a reset or faulty memory. Others, as for a driver that is too
# old, would only come again.
_DEVICE_CODES = re.compile(
    r"\bCUDA_ERROR_(UNKNOWN|LAUNCH_FAILED|LAUNCH_TIMEOUT|ILLEGAL_ADDRESS"
    r"|ILLEGAL_INSTRUCTION|MISALIGNED_ADDRESS|INVALID_PC|HARDWARE_STACK_ERROR"
    r"|ECC_UNCORRECTABLE|STREAM_CAPTURE_INVALIDATED)\b"
)


def as_device_failure(error: BaseException) -> DeviceError | None:
    """Translates an exception that a failed device has caused, or returns None."""
    cause: BaseException | None = error
    # Steps run asynchronously, so the error surfaces wherever a result is next read,
    # and may have been taken for that of a checkpoint or of a plugin.
    while cause is not None and not is_out_of_memory(cause):
        is_native = isinstance(cause, RuntimeError | ValueError)
        if is_native and (code := _DEVICE_CODES.search(str(cause))):
            return DeviceError(
                f"{DEVICE_HAS_FAILED} with {code[0]}, as it can after a suspend: "
                "repeat the command, and restart the machine if that does not help"
            )
        cause = cause.__cause__
    return None


def describe_savings(
    scheme: "Scheme",
    *,
    is_stage: bool,
    may_split: bool = True,
    is_folded: bool = False,
    state_fits: bool = True,
) -> str:
    """Advises on the settings by which the same model needs less of a device's memory.

    Args:
        scheme: The run's scheme. What it has already, or would be refused, is left out.
        is_stage: Whether the memory is that of a stage with a host of its own.
        may_split: Whether the rows that a device has at a time are more than one.
        is_folded: Whether the mesh has fewer devices than members. Shards then share a
            device, and save nothing.
        state_fits: Whether the device has room for all but the activations. If not, the
            settings that save only activations cannot help.

    Returns:
        The advice, which is empty if no setting is left.
    """
    # Every command imports this module, and only some need the language.
    from diamond.dsl.legality import savings

    may_split = may_split and state_fits
    if is_stage:
        ways = ["other `blocks`"]
        if may_split:
            ways.append("more `microbatches`")
        if state_fits:
            ways.append("shorter rows (`context`, or `import --length`)")
        ways.append("several devices for a stage")
    else:
        ways = savings.list_savings(
            scheme, may_split=may_split, may_shard=not is_folded
        )
    # A stage with a host of its own has few other ways, so adapters may be worth it.
    if (is_stage or scheme.train.adapt) and savings.may_quantize_base(scheme):
        ways.append("`lora(base = nf4)` in a new run")
    if state_fits:
        ways += savings.list_remat_savings(scheme)
    ways += ["more stages"] * is_stage + ["more `--devices`"] * is_folded
    if len(ways) > 1:
        ways[-1] = f"or {ways[-1]}"
    return f"use {', '.join(ways)}" if ways else ""


class _Planned(Protocol):
    """A session or a program."""

    @property
    def scheme(self) -> "Scheme": ...

    @property
    def plan(self) -> "Plan": ...


@contextlib.contextmanager
def explain_out_of_memory(
    get_run: Callable[[], _Planned], *, is_stage: bool = False
) -> Iterator[None]:
    """Adds a per-device memory breakdown to out-of-memory errors from the block.

    Args:
        get_run: Returns what has the scheme and the compiler's plan, which holds the
            memory estimates. Only called if memory runs out.
        is_stage: Whether that is the plan of one stage, which has a host of its own.

    Raises:
        RunError: In place of any exception that satisfies `is_out_of_memory`.
    """
    try:
        yield
    except Failure:
        raise
    except Exception as error:
        if not is_out_of_memory(error):
            raise

        run = get_run()
        plan, lines = run.plan, [f"out of memory: {OUT_OF_MEMORY_ADVICE}"]
        # The program of a site or of a stage is never folded, and has no such field.
        if count := getattr(run, "folded_onto", None):
            lines.append(
                f"the mesh of {plan.num_devices} is folded onto "
                f"{format_count(count, 'device')}: `diamondc explain --devices "
                f"{count}` estimates what that needs"
            )
        holder = "position of the mesh" if count else "device"
        lines.append(
            f"planned memory per {holder}, excluding a step's temporary buffers:"
        )
        for usage in plan.memory:
            lines.append(f"  {usage.name}: {format_bytes(usage.bytes)}")
        may_split = plan.batch > plan.num_batch_shards * plan.accumulate
        if advice := describe_savings(
            run.scheme, is_stage=is_stage, may_split=may_split, is_folded=bool(count)
        ):
            lines.append(advice)
        raise _OutOfMemoryError("\n".join(lines)) from error


@contextlib.contextmanager
def as_data_error(
    message: str, errors: tuple[type[Exception], ...] = (OSError,), hint: str = ""
) -> Iterator[None]:
    """Re-raises any of `errors` as a `DataError`: `message: reason; hint`."""
    try:
        yield
    except DataError:  # already has a complete message
        raise
    except errors as error:
        suffix = f"; {hint}" if hint else ""
        raise DataError(f"{message}: {format_reason(error)}{suffix}") from error


@contextlib.contextmanager
def wrap_value_errors() -> Iterator[None]:
    """Re-raises a `ValueError` from the model or compiler as `InvalidSchemeError`."""
    try:
        yield
    except Failure:  # `DataError` is also a `ValueError`, but has its own exit code.
        raise
    except ValueError as error:
        raise InvalidSchemeError(str(error)) from error
