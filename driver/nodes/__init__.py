"""Node management."""
