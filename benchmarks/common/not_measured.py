"""The error of the benchmarks that keep their results in a journal."""


class NotMeasuredError(LookupError):
    """The journal lacks a result, and this command does not measure it."""
