"""Redundant computation that lets a step tolerate stragglers."""
