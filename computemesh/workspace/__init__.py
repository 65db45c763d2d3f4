"""The parts of workspace access that clients, schedulers and nodes have in common."""
