"""Checkpoint storage and replication."""
