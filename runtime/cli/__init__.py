"""The command line, `diamondc`. It parses options and prints results.

The work itself is done in the other folders. A call passes through these modules:

1. `start.py` sets up Ctrl-C, before anything slow is imported.
2. `command.py` imports the one module of `commands/` that the call names.
3. That module takes its shared options from `options.py`, `plugin.py`, `process.py` and
   `site_data.py`. It loads the user's `.diamond` file with `scheme.py`, and prints with
   `output.py` and `result.py`.
4. `guard.py` turns any exception into a message and an exit code.

Start with `command.py`, and then read `commands/check.py` as an example. The files
whose names begin with `compare_`, `launch_` and `new_` are parts of those commands.
"""

from diamond.runtime.cli.start import main as main
