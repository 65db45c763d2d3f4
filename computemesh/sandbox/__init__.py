"""Process isolation with bubblewrap, Landlock and seccomp, for workers and the scheduler."""
