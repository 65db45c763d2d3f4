"""Node availability under the owner's policy."""
