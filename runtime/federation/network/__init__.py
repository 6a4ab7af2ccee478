"""Connections between sites and their coordinator: gRPC streams under mutual TLS."""
