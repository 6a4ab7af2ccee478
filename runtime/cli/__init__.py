"""The `diamondc` command-line interface, with one module per subcommand."""

from diamond.runtime.cli.start import main as main
