"""The dashboard certificate options of ``mesh up``."""

import pytest

from computemesh.driver.dashboard.endpoint import DEFAULT_PORT, DashboardEndpoint, resolve_endpoint
from computemesh.exceptions import ConfigurationError


@pytest.fixture
def previous(tmp_path) -> DashboardEndpoint:
    return DashboardEndpoint(tmp_path / "missing.crt", tmp_path / "missing.key", 9443)


def test_option_combinations(previous, tmp_path):
    assert resolve_endpoint(None, None, None, None) is None
    assert resolve_endpoint("none", None, None, previous) is None
    for certificate, key in (("page.crt", None), (None, tmp_path / "page.key")):
        with pytest.raises(ConfigurationError, match="--ui-cert and --ui-key"):
            resolve_endpoint(certificate, key, None, None)
    with pytest.raises(ConfigurationError, match="--ui-port requires"):
        resolve_endpoint(None, None, DEFAULT_PORT, None)


def test_missing_files_are_reported(previous):
    with pytest.raises(ConfigurationError, match=r"missing\.crt.*--ui-cert none"):
        resolve_endpoint(None, None, None, previous)
