"""Members that meet in rounds, at a table that answers their collectives."""
