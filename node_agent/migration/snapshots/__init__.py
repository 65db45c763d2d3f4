"""Periodic process snapshots."""
