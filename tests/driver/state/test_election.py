"""One conformance suite for the elections in PostgreSQL and etcd."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from computemesh.driver.state.election import open_election
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import ConfigurationError
from computemesh.testing import run_cli
from computemesh.testing.ports import reserved_port
from computemesh.testing.services import EtcdServer
from computemesh.testing.waiting import wait_for
from tests.driver.state.helpers import create_certificate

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


def test_etcd_with_tls_and_password_file(join, tmp_path):
    certificate, key = create_certificate(tmp_path)
    server = EtcdServer(options=[f"--cert-file={certificate}", f"--key-file={key}"])
    (tmp_path / "password").write_text(f"{server.password}\n")
    with reserved_port() as port:
        server.options.append(f"--listen-client-urls=http://127.0.0.1:{server.port},https://127.0.0.1:{port}")
        url = f"etcd://mesh@127.0.0.1:{port}/mesh/a?password-file={tmp_path / 'password'}"
        with server:
            assert join(f"{url}&cacert={certificate}", "a:1").campaign() == "a:1"
            with pytest.raises(StoreUnavailableError, match="certificate verify failed"):
                join(f"{url}&tls=true", "b:1").campaign()


@pytest.mark.parametrize(("options", "warned"), [("cacert=ca", True), ("cacert=ca&cert=own", False)])
def test_warning_without_client_certificate(tmp_path, options, warned):
    result = run_cli("up", "--home", str(tmp_path), "--election", f"etcd://mesh@127.0.0.1/mesh?{options}")
    assert "--election needs a database" in result.stderr
    assert ("--client-cert-auth" in result.stderr) == warned


def test_etcd_with_client_certificate(join, tmp_path):
    certificate, key = create_certificate(tmp_path, "/O=mesh")  # etcd's JSON API rejects a common name.
    options = [f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={certificate}"]
    server = EtcdServer(options=[*options, "--client-cert-auth"])
    with reserved_port() as port:
        server.options.append(f"--listen-client-urls=http://127.0.0.1:{server.port},https://127.0.0.1:{port}")
        url = f"etcd://mesh:{server.password}@127.0.0.1:{port}/mesh/a?cacert={certificate}"
        with server:
            assert join(f"{url}&cert={certificate}&key={key}", "a:1").campaign() == "a:1"
            with pytest.raises(StoreUnavailableError):
                join(url, "b:1").campaign()


def test_renewal_keeps_lease(join, url):
    first, second = join(url, "a:1", 5), join(url, "b:1")
    end = time.monotonic() + 7
    while time.monotonic() < end:
        assert first.campaign() == "a:1"
        time.sleep(0.25)
        assert second.campaign() == "a:1"


def test_concurrent_candidates(join, url):
    elections = [join(url, f"{number}:1") for number in range(4)]
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(lambda election: election.campaign(), elections))) == 1


@pytest.mark.parametrize("url", ["etcd://u:se/cret@h/p", "etcd://u:secret@h:x/p", "etcd://u:secret@h?a=b", "etcd://h"])
def test_invalid_url(join, url):
    with pytest.raises(ConfigurationError) as caught:
        join(url, "a:1")
    assert "cret" not in str(caught.value)
