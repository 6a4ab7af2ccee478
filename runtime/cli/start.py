"""The entry point of the command, which sets up Ctrl-C before it imports anything."""

import signal


def main() -> None:
    """Runs the command and exits with its exit code.

    By default Python raises `KeyboardInterrupt` on SIGINT, which modules may ignore or
    crash on during import. So SIGINT ends the process, as in other programs, until a
    run has something to save.
    """
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)

    from diamond.runtime.cli.garbage import freeze_imports

    with freeze_imports():
        from diamond.runtime.cli.command import main as run_command

    run_command()
