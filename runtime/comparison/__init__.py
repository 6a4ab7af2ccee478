"""Compares schemes by what it takes them to reach one held-out quality."""
