"""Training in rounds, with a coordinator that evaluates the members' collectives."""
