"""What a person sees of work in progress: reports, the bar, and warnings."""
