"""Chooses what `auto` leaves open, by predicted time, money or memory."""
