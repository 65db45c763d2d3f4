"""The scheduler process that the driver starts."""
