"""Answers questions about a scheme that several layers ask, such as its axes' roles."""
