"""Plans, compares, searches and inspects runs. No run needs any of this to train."""
