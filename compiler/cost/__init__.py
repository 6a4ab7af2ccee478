"""The cost model: the time, memory and money of a plan, as pure functions."""
