"""Cooperative checkpoints."""
