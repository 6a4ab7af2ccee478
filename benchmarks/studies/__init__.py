"""Regressions over sites, beside R and statsmodels."""
