"""One member of the outermost replica axis as a program of its own."""
