"""Runs the batch tasks that the agent claims from the driver."""
