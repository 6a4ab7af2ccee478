"""How well the cost model predicts step times, on hosts that are namespaces."""
