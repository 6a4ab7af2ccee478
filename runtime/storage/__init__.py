"""Disks that others may share: safe reads and writes, locks, and a run's layout."""
