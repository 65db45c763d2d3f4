"""Batch jobs: the durable queue, its dispatcher and the credits ledger."""
