"""Durable cluster state."""
