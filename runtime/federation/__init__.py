"""Training at sites that share nothing but a connection to one coordinator."""
