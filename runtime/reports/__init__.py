"""Reports: what a run, a sweep or a comparison has stored, for people to read."""
