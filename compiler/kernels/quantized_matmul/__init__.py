"""Products with weights that are stored in few bits, or are rounded to eight."""
