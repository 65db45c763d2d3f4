"""The privileged helper process that runs CRIU."""
