"""The durable state of named environments and rollouts."""

from __future__ import annotations

import hashlib
import json
from contextlib import closing

import dask
import pytest

from computemesh.driver.environments.libraries import LibraryRequest, LibraryService
from computemesh.driver.environments.named import MAX_ENVIRONMENTS, NamedEnvironments, list_used_wheels
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import open_journal
from computemesh.driver.state.storage import Storage
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.models.libraries import InstalledPackage, NamedEnvironment
from computemesh.protocol.agent import LibraryReport
from computemesh.security.certificates import Peer, Role

ADA, ADMIN = Peer(Role.USER, "ada", 1), Peer(Role.ADMIN, "admin", 2)
DIGEST = hashlib.sha256(b"wheel").hexdigest()
SPEC = EnvironmentSpec("3.12", (Package("computemesh", "1", "computemesh-1-py3-none-any.whl", DIGEST),))


@pytest.fixture
def journal(tmp_path):
    with closing(open_journal(tmp_path)) as journal:
        yield journal


@pytest.fixture
def events(journal):
    events = EventLog(journal)
    events.record("node-enrolled", "", "desk")
    return events


@pytest.fixture
async def wheels(journal, events, tmp_path):
    wheels = WheelStore(Storage(tmp_path), journal.store, lambda user: list_used_wheels(events.state, user))
    for user in ("ada", "admin"):
        await wheels.put(user, b"wheel")
    return wheels


@pytest.fixture
def named(events, wheels):
    return NamedEnvironments(events, wheels)


@pytest.fixture
def sent():
    return []


@pytest.fixture
def libraries(events, sent):
    return LibraryService(events, NodeService(events), lambda node, message: sent.append(message))


async def test_users_see_their_own_and_shared_environments(named, wheels):
    named.create(ADA, NamedEnvironment("mine", SPEC), False)
    named.create(ADMIN, NamedEnvironment("course", SPEC, shared=True), False)

    assert [item.name for item in named.get_all("ada")] == ["mine", "course"]
    assert [item.name for item in named.get_all("admin")] == ["course"]
    await named.use("bob", "course")
    assert await wheels.read("bob", DIGEST) == b"wheel"


@pytest.mark.parametrize(
    ("peer", "request_", "message"),
    [
        (ADA, NamedEnvironment("first", SPEC), "exists"),
        (ADA, NamedEnvironment("../x", SPEC), "Invalid environment name"),
        (ADA, NamedEnvironment("new", SPEC, shared=True), "Only an administrator"),
        (ADA, NamedEnvironment("new", EnvironmentSpec("3.12")), "lacks ComputeMesh"),
        (Peer(Role.USER, "bob", 3), NamedEnvironment("new", SPEC), "lacks the wheels"),
    ],
)
def test_rejected_environment_is_not_stored(named, peer, request_, message):
    first = named.create(ADA, NamedEnvironment("first", SPEC), False)
    with pytest.raises(RequestRejectedError, match=message):
        named.create(peer, request_, False)
    assert named.get_all("ada") + named.get_all("bob") == [first]


def test_number_of_environments_is_limited(named):
    for number in range(MAX_ENVIRONMENTS):
        named.create(ADA, NamedEnvironment(f"e{number}", SPEC), False)
    named.create(ADA, NamedEnvironment("e0", SPEC), True)
    with pytest.raises(RequestRejectedError, match="mesh env remove"):
        named.create(ADA, NamedEnvironment("more", SPEC), False)


async def test_wheels_of_an_environment_are_kept(named, wheels):
    named.create(ADA, NamedEnvironment("mine", SPEC), False)
    with dask.config.set({"computemesh.environments.upload-limit": "100 kB"}):
        with pytest.raises(RequestRejectedError, match="limit"):
            wheels.reserve("ada", 90_000)
        named.remove(ADA, "mine", False)
        wheels.reserve("ada", 90_000)
    assert not wheels.contains("ada", DIGEST)


def test_snapshot(events, named, libraries):
    named.create(ADA, NamedEnvironment("mine", SPEC), False)
    added = libraries.install(LibraryRequest(("Alpha >= 1",), nodes=("desk",)), "admin")
    state = ClusterState()
    state.restore(json.loads(json.dumps(events.state.snapshot())))
    assert (state.rollouts, state.environments["ada"]["mine"].spec) == (tuple(added), SPEC)


def test_only_agents_that_report_get_requirements(libraries, sent):
    libraries.install(LibraryRequest(("alpha",)), "admin")
    assert sent == []
    libraries.handle_report("desk", LibraryReport())
    libraries.handle_report("desk", LibraryReport())
    libraries.install(LibraryRequest(("alpha",)), "admin")
    libraries.uninstall(LibraryRequest(("alpha",)), "admin")
    assert [message.requirements for message in sent] == [("alpha",), ("alpha",), ()]
    assert sent[1].revision > sent[0].revision


@pytest.mark.parametrize(
    ("action", "request_"),
    [
        ("install", LibraryRequest(("beta", "-r /etc/passwd"))),
        ("install", LibraryRequest(("beta", "Beta<2"))),
        ("install", LibraryRequest(("beta",), nodes=("desk", "unknown"))),
        ("install", LibraryRequest(("beta",), pools=("",))),
        ("uninstall", LibraryRequest(("alpha", "beta"))),
        ("uninstall", LibraryRequest(("alpha",), pools=("gpu",))),
        ("uninstall", LibraryRequest(("alpha",), nodes=("",))),
    ],
)
def test_invalid_rollout_changes_nothing(events, libraries, action, request_):
    before = tuple(libraries.install(LibraryRequest(("alpha",)), "admin"))
    with pytest.raises(ComputeMeshError):
        getattr(libraries, action)(request_, "admin")
    assert events.state.rollouts == before


def test_importable_versions(libraries):
    packages, workers = (InstalledPackage("alpha", "2"),), {"old": {"alpha": "1"}}
    libraries.handle_report("desk", LibraryReport(python="3.12", packages=packages, workers=workers))
    libraries.handle_report("desk", LibraryReport(python="3.12", packages=(InstalledPackage("alpha", "invalid"),)))

    assert libraries.get_importable("new", "3.12") == {"desk": {"alpha": "2"}}
    assert libraries.get_importable("old", "3.12") == {"desk": {"alpha": "1"}}
    assert libraries.get_importable("new", "3.11") == {}
