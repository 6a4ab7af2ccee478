"""Deals with the process itself: its threads, signals, libraries and messages.

The modules here are independent helpers, so read whichever you need:

- `background.py` runs work in threads, and `stop_signals.py` handles the signals that
  ask a run to stop.
- `libraries.py` explains errors that come from mismatched versions of JAX and its
  companions, and `extras.py` words the command that installs an optional dependency.
- `origin.py` finds the URL from which others can install this very Diamond.
- `plugin_errors.py` tells an exception in a user's plugin from a bug in Diamond.
- `notes.py` marks a message for the user as a warning, and `native_log.py` catches what
  compiled libraries write to stderr.
"""
