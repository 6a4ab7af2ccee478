"""How well the planner predicts step times, and how well it chooses."""
