import time
from unittest.mock import Mock

import pytest

from computemesh.driver.leadership import elector as module
from computemesh.driver.leadership.elector import Elector
from computemesh.driver.state.errors import StoreUnavailableError

OWN, OTHER = "a:1 a:2 x", "b:1 b:2 y"


@pytest.fixture
def services():
    return Mock(**{"store.read_term.return_value": 4, "election.campaign.return_value": OWN})


@pytest.fixture
def elector(services):
    services.election.observe.return_value = ""
    return Elector(services.election, services.store, OWN, lease=60)


def test_term_is_read_before_campaign(elector, services):
    elector.run_round()
    assert [call[0] for call in services.mock_calls] == ["store.read_term", "store.is_compatible", "election.campaign"]
    assert (elector.holds_lease(), elector.status.term) == (True, 4)


@pytest.mark.parametrize("holder", [OTHER, "a:1 a:2 earlier-process"])
def test_other_holder(elector, services, holder):
    services.election.campaign.return_value = holder
    elector.run_round()
    assert (elector.holds_lease(), elector.status.leader) == (False, holder.split()[0])


def test_lease_expires_without_database(elector, services):
    elector.run_round()
    services.store.read_term.side_effect = StoreUnavailableError("down")
    elector.run_round()
    assert services.election.campaign.call_count == 1
    assert (elector.holds_lease(), elector.status.error) == (True, "down")
    assert not elector.status.holds_lease(time.monotonic() + 60)


@pytest.mark.parametrize("cause", ["step-down", "stall"])
def test_lease_is_released(elector, services, monkeypatch, cause):
    elector.run_round()
    if cause == "stall":
        monkeypatch.setattr(module, "MAX_STALL", 0)
    else:
        elector.abstain(60)
    elector.run_round()
    services.election.resign.assert_called_once()
    assert not elector.status.elected


def test_older_version_does_not_campaign(elector, services):
    services.store.is_compatible.return_value = False
    elector.run_round()
    services.election.campaign.assert_not_called()
