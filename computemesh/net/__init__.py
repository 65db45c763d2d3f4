"""Clients for the driver's API and for discovery, and resumable connections to a scheduler."""
