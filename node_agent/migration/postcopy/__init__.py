"""Post-copy migration."""
