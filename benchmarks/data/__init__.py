"""How fast tables and corpora are opened and read."""
