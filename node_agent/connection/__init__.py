"""Connection to the driver."""
