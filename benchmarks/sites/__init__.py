"""Runs that are served to sites: their links, their overhead and their data."""
