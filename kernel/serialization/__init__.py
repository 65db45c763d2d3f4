"""Serialization of functions, values and local modules."""
