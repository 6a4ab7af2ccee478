"""Communication topologies: all-reduce, parameter server and gossip."""
