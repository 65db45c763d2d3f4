"""Transfer of process dumps between agents."""
