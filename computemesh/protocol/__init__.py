"""Messages between the driver, agents, schedulers, workers and dashboards."""
