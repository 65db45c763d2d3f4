"""Display of output and progress in notebooks and terminals."""
