"""Semantic analysis: turns a syntax tree into a scheme and reports all errors."""
