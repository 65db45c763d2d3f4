"""Hardware, load and user activity monitoring."""
