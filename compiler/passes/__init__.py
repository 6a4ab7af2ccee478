"""Compiler passes that build a plan from a scheme, starting at `trace_task`."""
