"""Pure functions that filter and score nodes for task placement."""
