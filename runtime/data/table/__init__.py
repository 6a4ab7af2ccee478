"""Tabular datasets from Parquet, Arrow, CSV, JSON Lines and libsvm files."""
