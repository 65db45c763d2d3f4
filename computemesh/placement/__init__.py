"""Task placement."""
