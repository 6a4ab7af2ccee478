"""Entry point of the `diamondc` console script.

SIGINT handling has to be configured before any slow import, so this module imports only
`signal` at the top level. The command itself is defined in `command.py`.
"""

import signal


def main() -> None:
    """Runs `diamondc` on `sys.argv` and exits the process.

    Python turns SIGINT into `KeyboardInterrupt`, which libraries may swallow or crash
    on while they are being imported. Ctrl-C therefore kills the process outright until
    the training loop installs a handler that saves a checkpoint.
    """
    # Preserve an inherited SIG_IGN, e.g. in a shell's background job.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)

    from diamond.runtime.cli.gc_freeze import freeze_imports

    with freeze_imports():
        from diamond.runtime.cli.command import main as run_command

    run_command()
