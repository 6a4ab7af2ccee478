"""Implements the coordinator for sites that each train a whole replica.

`transport.py` combines their updates, and `masked_transport.py` does so under secure
aggregation. `mean_log.py` keeps the latest means, from which a returning site catches
up. `evaluations.py` averages the sites' metrics, and `final_model.py` saves the result.
"""
