"""Fair share: quotas, and the allocation of the nodes' slots to clusters."""
