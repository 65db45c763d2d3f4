"""Data models that all components share."""
