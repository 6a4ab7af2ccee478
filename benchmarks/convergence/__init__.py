"""What rules, topologies and codecs cost in accuracy and in steps."""
