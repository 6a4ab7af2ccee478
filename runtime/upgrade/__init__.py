"""Migrations that give what an earlier release stored its meaning in today's terms."""
