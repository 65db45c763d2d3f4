"""Linux interfaces."""
