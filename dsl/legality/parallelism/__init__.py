"""Legality rules for parallelism strategies: tensor, pipeline, ZeRO and others."""
