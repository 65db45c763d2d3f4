"""One conformance suite for the elections in PostgreSQL and etcd."""

from contextlib import ExitStack, closing

import pytest

from computemesh.driver.state.election import open_election
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import ConfigurationError
from computemesh.testing.services import EtcdServer
from computemesh.testing.waiting import wait_for

pytestmark = pytest.mark.ha


@pytest.fixture(scope="module")
def etcd():
    with EtcdServer() as server:
        yield server


@pytest.fixture
def join(postgres):
    """Return a function that adds a candidate to one mesh."""
    with closing(StateStore(postgres.create_database())) as store, ExitStack() as stack:
        yield lambda url, address, lease=600: stack.enter_context(closing(open_election(url, store, address, lease)))


@pytest.fixture(params=["postgres", "etcd"])
def service(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def url(service):
    return service.create_database() if isinstance(service, EtcdServer) else ""


def test_one_holder(join, url):
    first, second = join(url, "a:1"), join(url, "b:1")
    assert (first.observe(), second.observe()) == ("", "")
    assert [first.campaign(), second.campaign(), first.campaign(), second.observe()] == ["a:1"] * 4
    second.resign()
    assert second.campaign() == "a:1"
    first.resign()
    assert (first.observe(), second.campaign(), first.campaign()) == ("", "b:1", "b:1")


def test_same_address_does_not_share_lease(join, url):
    first, restarted = join(url, "a:1"), join(url, "a:1")
    assert (first.campaign(), restarted.campaign(), restarted.observe()) == ("a:1", "", "")
    restarted.resign()
    assert first.observe() == "a:1"


def test_lease_expires(join, url):
    first, second = join(url, "a:1", 1), join(url, "b:1")
    assert first.campaign() == "a:1"
    wait_for(lambda: second.campaign() == "b:1")
    assert first.campaign() == "b:1"


@pytest.mark.parametrize(("fail", "repair"), [("kill", "start"), ("suspend", "resume")])
def test_outage(join, url, service, fail, repair):
    election = join(url, "a:1")
    assert election.campaign() == "a:1"
    getattr(service, fail)()
    try:
        for call in (election.campaign, election.observe, election.resign):
            with pytest.raises(StoreUnavailableError) as caught:
                call()
            assert service.password not in str(caught.value)
    finally:
        getattr(service, repair)()
    wait_for(lambda: election.campaign() == "a:1")


def test_etcd_fails_over(join):
    with EtcdServer(peers=[EtcdServer(), EtcdServer()]) as server:
        first, second = join(server.url, "a:1"), join(server.url, "b:1")
        assert first.campaign() == "a:1"
        server.suspend()
        assert wait_for(first.campaign) == wait_for(second.campaign) == "a:1"


def test_different_services_are_detected(join, etcd):
    holder = join("", "a:1")
    holder.campaign()
    with pytest.raises(ConfigurationError, match="another driver of the mesh uses the database"):
        join(etcd.url, "b:1")
    holder.resign()
    join(etcd.url, "b:1")
    for attempt in (holder.campaign, lambda: join(etcd.create_database(), "c:1")):
        with pytest.raises(ConfigurationError, match="another driver of the mesh uses etcd cluster"):
            attempt()


def test_etcd_needs_authentication(join, etcd):
    with EtcdServer(authentication=False) as server, pytest.raises(ConfigurationError, match="anonymous writes"):
        join(server.url, "a:1")
    for wrong in (etcd.url.replace(etcd.password, "wrong"), etcd.url.replace("/mesh/", "/other/")):
        with pytest.raises(ConfigurationError, match="rejects the user mesh"):
            join(wrong, "a:1")
