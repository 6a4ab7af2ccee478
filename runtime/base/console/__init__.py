"""Shows a person what a run is doing, on a terminal or in a log.

Start with `progress.py`. The training loop reports to its `Progress` interface and
never prints. `progress_bar.py` chooses between plain lines and a live bar, and draws
the bar. `tables.py` fits tables and sentences to the terminal's width, and
`user_warnings.py` attributes a warning to the user's own line of Python.
"""
