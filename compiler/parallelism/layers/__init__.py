"""Collectives, mixed precision and rematerialization for sharded layers."""
