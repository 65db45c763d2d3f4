"""The cluster's demand for slots, from which the driver decides where its workers run."""
