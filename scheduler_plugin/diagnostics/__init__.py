"""Task history, progress and placement explanations."""
