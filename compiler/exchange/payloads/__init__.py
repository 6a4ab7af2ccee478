"""Building blocks for packing, encoding and averaging the values that are sent."""
