"""Follows the events of a run whose members had clocks of their own."""
