"""Runs `diamondc` as `python -m diamond.runtime.cli`, as `launch` does for workers."""

from diamond.runtime.cli.start import main

main()
