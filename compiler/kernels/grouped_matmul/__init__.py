"""The products of a mixture, in which each row has the kernel of its expert."""
