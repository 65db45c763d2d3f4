"""Post-copy migration: resume a process on the target first, and transfer its memory while it runs."""
