"""Fault tolerance for tasks and results."""
