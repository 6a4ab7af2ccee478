"""How good the planner's choices are, against candidates that are really trained."""
