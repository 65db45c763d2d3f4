"""Hosts in network namespaces, for tests."""

from __future__ import annotations

from contextlib import AbstractContextManager

import pytest

from computemesh.testing import network


def require_virtual_network() -> AbstractContextManager[network.VirtualNetwork]:
    """Return a context for new hosts and switches. Skip the test if this machine cannot create them."""
    if reason := network.unavailable_reason():
        pytest.skip(reason)
    return network.virtual_network()
