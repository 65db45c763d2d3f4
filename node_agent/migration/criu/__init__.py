"""Interface to CRIU."""
