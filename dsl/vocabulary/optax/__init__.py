"""Descriptions of optax's optimizers and schedules, usable without importing optax."""
