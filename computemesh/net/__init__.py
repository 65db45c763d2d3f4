"""Clients for the driver's API and for discovery."""
