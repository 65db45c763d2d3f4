"""Test harness: real clusters on one machine, fault injection, and waiting with a timeout."""

from .waiting import WaitTimeoutError, async_wait_for, wait_for

__all__ = ["WaitTimeoutError", "async_wait_for", "wait_for"]
