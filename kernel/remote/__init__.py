"""Code that runs a call or cell on a node."""
