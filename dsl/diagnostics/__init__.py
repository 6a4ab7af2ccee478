"""Error reporting: source spans, diagnostics and their rendering."""
