"""Sandboxing and resource limits."""
