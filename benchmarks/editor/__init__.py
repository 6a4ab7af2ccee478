"""How fast a scheme is checked, in an editor and on the command line."""
