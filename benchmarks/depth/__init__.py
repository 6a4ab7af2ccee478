"""How the cost of compiling grows with the number of blocks."""
