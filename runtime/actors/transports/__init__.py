"""Transports, which start members and carry messages to and from the coordinator."""
