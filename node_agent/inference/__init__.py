"""Runs inference engines, installs their models, and answers requests."""
