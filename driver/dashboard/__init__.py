"""Server side of the dashboard."""
