"""What `mesh up` makes of a certificate for the page, now and at its next start."""

import pytest

from computemesh.driver.dashboard.endpoint import DEFAULT_PORT, DashboardEndpoint, resolve_endpoint
from computemesh.exceptions import ConfigurationError


@pytest.fixture
def usual(tmp_path) -> DashboardEndpoint:
    return DashboardEndpoint(tmp_path / "gone.crt", tmp_path / "gone.key", 9443)


def test_a_certificate_comes_with_its_key_and_goes_when_it_is_said(usual, tmp_path):
    assert resolve_endpoint(None, None, None, None) is None
    assert resolve_endpoint("none", None, None, usual) is None
    for certificate, key in (("page.crt", None), (None, tmp_path / "page.key")):
        with pytest.raises(ConfigurationError, match="--ui-cert and --ui-key"):
            resolve_endpoint(certificate, key, None, None)
    with pytest.raises(ConfigurationError, match="--ui-port requires"):
        resolve_endpoint(None, None, DEFAULT_PORT, None)


def test_files_that_cannot_be_used_are_named_before_the_driver_starts(usual):
    with pytest.raises(ConfigurationError, match=r"gone\.crt.*--ui-cert none"):
        resolve_endpoint(None, None, None, usual)
