"""The fault-tolerant `actors` engine, which runs each replica in a separate process."""
