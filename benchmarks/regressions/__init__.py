"""Regressions over sites, beside R, statsmodels and Spark."""
