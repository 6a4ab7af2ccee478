"""This process: its threads, its signals and the libraries that it has or lacks."""
