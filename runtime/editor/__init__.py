"""The language server: what an editor asks about a scheme that is being typed."""
