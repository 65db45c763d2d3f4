"""Transfer of process snapshots between agents."""
