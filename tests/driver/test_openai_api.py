"""API keys and the OpenAI-compatible endpoints, with a driver in this process. The tests supply the model's output."""

import asyncio
import datetime
import http.client
import json
import ssl
import time
from contextlib import closing
from dataclasses import replace

import pytest
from click.testing import CliRunner
from tornado.netutil import bind_sockets

from computemesh.driver.api import base
from computemesh.driver.api.server import ApiServer
from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.auth.api_keys import MAX_KEYS_PER_USER
from computemesh.driver.cli.api_keys import api_keys
from computemesh.driver.routes import create_api_application
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import apply_recovery, open_journal, plan_recovery
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.models.api_keys import ApiKeyRequest
from computemesh.models.catalog import CatalogEntry, ModelSource, Rule, Target
from computemesh.models.inference import Answer
from computemesh.net.api_client import DriverClient, enroll
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity

MODEL = "hf.co/org/model:q8"
CHAT = {"model": MODEL, "messages": [{"role": "user", "content": "Hi"}], "stream": True}


class Api:
    def __init__(self, home):
        [socket] = bind_sockets(0, "127.0.0.1")
        self.home, self.port = home, socket.getsockname()[1]
        self.driver = create_driver(ListenConfig(home, "127.0.0.1", self.port, 1), datetime.datetime.now(datetime.UTC))
        self.keys = self.driver.auth.api_keys
        self.driver.models.catalog.entries = {
            MODEL: CatalogEntry(MODEL, ModelSource(()), "digest", allowed=(Rule(Target(), True),)),
            "forbidden": CatalogEntry("forbidden", ModelSource(()), "digest"),
        }
        self.parts, self.started, self.closed = asyncio.Queue(), asyncio.Event(), asyncio.Event()
        self.driver.inference.run = self.run
        context = self.driver.identity.server_context(optional=True)
        self.server = ApiServer(create_api_application(self.driver, None), context)
        self.server.add_sockets([socket])

    async def run(self, *arguments):
        self.started.set()
        try:
            while isinstance(part := await self.parts.get(), str):
                yield part
            if isinstance(part, Exception):
                raise part
            yield [part]
        finally:
            self.closed.set()

    async def login(self, name, role=Role.USER):
        token, settings = self.driver.auth.create_token(role, 600, 1, name, (), ()), self.driver.auth.settings
        directory = self.home / name / "user"
        return await asyncio.to_thread(enroll, settings.address, settings.authority.pin, token["token"], directory)

    def create_key(self, user="admin", address="127.0.0.1", **options):
        return self.keys.create(user, ApiKeyRequest(**options), address)

    async def connect(self, secret, path, body=None):
        """Send a request with standard TLS verification and without a client certificate."""
        context = ssl.create_default_context(cafile=self.driver.identity.authority)
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # The default since Python 3.13.
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context, timeout=30)
        request = ("POST", path, json.dumps(body)) if body else ("GET", path, None)
        await asyncio.to_thread(connection.request, *request, {"Authorization": f"Bearer {secret}"})
        return connection

    async def send(self, secret, path="/v1/models", body=None):
        with closing(await self.connect(secret, path, body)) as connection:
            response = await asyncio.to_thread(connection.getresponse)
            return response.status, (await asyncio.to_thread(response.read)).decode()


@pytest.fixture
async def api(tmp_path):
    api = Api(tmp_path)
    yield api
    api.server.stop()
    await api.server.close_all_connections()
    await api.driver.stop()
    api.driver.drivers.own.sockets.rmdir()


async def test_key_opens_only_openai_endpoints(api):
    _, secret = api.create_key()
    before = api.driver.events.last_sequence
    assert [model["id"] for model in json.loads((await api.send(secret))[1])["data"]] == [MODEL]
    for path, status in [
        (f"/v1/models/{MODEL}", 200),
        (f"/v1/models/{MODEL.replace('/', '%2F')}", 200),
        ("/v1/models/forbidden", 403),
        ("/v1/models/no%20such", 404),
        ("/v1/api-keys", 401),
        ("/v1/nodes", 401),
        ("/ui/v1/details/libraries", 401),
    ]:
        assert (await api.send(secret, path))[0] == status, path
    assert "Use /v1/chat/completions" in (await api.send(secret, "/v1/responses", CHAT))[1]
    for wrong in ("", secret[:-1], "é"):
        status, text = await api.send(wrong)
        assert (status, json.loads(text)["error"]["code"]) == (401, "invalid_api_key")
    assert api.driver.events.last_sequence == before


async def test_key_cannot_block_its_revocation(api, monkeypatch):
    monkeypatch.setattr(base, "MAX_PENDING_SIZE", base.REQUEST_SIZE + 1000)
    (key, secret), admin = api.create_key(), DriverClient(load_identity(api.home / "admin"))
    with closing(await api.connect(secret, "/v1/chat/completions", CHAT)):
        await api.started.wait()
        assert (await api.send(secret))[0] == 429
        await asyncio.to_thread(admin.delete, f"/v1/api-keys/{key.id}")
        await api.closed.wait()


async def test_embeddings_count_toward_memory_limit(api, monkeypatch):
    monkeypatch.setattr(base, "MAX_PENDING_SIZE", 10**6)
    api.parts.put_nowait(Answer(embeddings=((1.0,),) * 16, prompt_tokens=1, completion_tokens=0))
    status, _ = await api.send(api.create_key()[1], "/v1/embeddings", {"model": MODEL, "input": ["Hi"] * 16})
    assert status == 429


@pytest.mark.e2e
async def test_commands(api):
    async def run(user, *arguments):
        result = await asyncio.to_thread(CliRunner().invoke, api_keys, [*arguments, "--home", str(api.home / user)])
        if result.exception:
            raise result.exception
        return result.stdout

    ada, _ = await api.login("ada"), await api.login("bob")
    key = json.loads(await run("ada", "create", "--name", "[editor]", "--expires", "2d", "--pool", "lab", "--json"))
    secret = key["environment"].pop("OPENAI_API_KEY")
    base_url = f"https://127.0.0.1:{api.port}/v1"
    assert key["environment"] == {"OPENAI_BASE_URL": base_url, "SSL_CERT_FILE": str(ada.authority)}
    assert (key["pool"], key["expires_at"] - key["created_at"]) == ("lab", pytest.approx(2 * 86400))
    assert (await api.send(secret))[0] == 200
    assert json.loads(await run("", "list", "--json"))[0]["last_used_at"] >= key["created_at"]
    assert "[editor]" in await run("ada", "list")
    assert json.loads(await run("bob", "list", "--json")) == []
    with pytest.raises(RequestRejectedError, match="Unknown API key"):
        await run("bob", "revoke", key["id"])
    digest = api.driver.events.state.api_keys[key["id"]].digest
    await run("", "revoke", secret)
    assert (await api.send(secret))[0] == 401

    audit = await asyncio.to_thread(DriverClient(load_identity(api.home / "admin")).get, "/v1/audit")
    events = [(event["kind"], event["actor"]) for event in audit if key["id"] in event["text"]]
    assert events == [("api-key-created", "ada"), ("api-key-revoked", "admin")]
    assert digest not in json.dumps(audit)
    assert not any(secret[-64:].encode() in file.read_bytes() for file in api.home.glob("driver/journal*"))


@pytest.mark.e2e
async def test_limit_counts_valid_keys(api):
    with api.driver.events.transaction():
        for _ in range(MAX_KEYS_PER_USER):
            api.create_key(lifetime=60)
    with pytest.raises(RequestRejectedError, match="which is the limit"):
        api.create_key()
    api.keys._clock = lambda: time.time() + 61
    api.create_key()


@pytest.mark.parametrize("cause", ["revocation", "expiry"])
async def test_key_does_not_pass_to_next_user(api, cause):
    await api.login("ada")
    _, secret = api.create_key("ada")
    await api.login("ada")  # A second machine.
    assert api.keys.authenticate(secret, "127.0.0.1").user == "ada"
    if cause == "revocation":
        api.driver.auth.revoke("ada", "admin")
    else:
        certificates = api.driver.events.state.certificates
        for serial in api.driver.events.state.get_serials("ada"):
            certificates[serial] = replace(certificates[serial], expires=time.time() - 1)
    assert (await api.send(secret))[0] == 401
    await api.login("ada")
    assert (await api.send(secret))[0] == 401


@pytest.mark.e2e
async def test_lockout_spares_known_keys(api):
    created, used, new = (api.create_key(address=address)[1] for address in ("10.0.0.1", "10.0.0.2", "10.0.0.2"))
    api.keys.authenticate(used, "10.0.0.1")
    for _ in range(5):
        with pytest.raises(AuthenticationError):
            api.keys.authenticate("guess", "10.0.0.1")
    for secret in ("guess", new):
        with pytest.raises(RequestRejectedError, match="too many invalid API keys"):
            api.keys.authenticate(secret, "10.0.0.1")
    for secret, address in ((created, "10.0.0.1"), (used, "10.0.0.1"), (new, "10.0.0.3")):
        api.keys.authenticate(secret, address)


@pytest.mark.e2e
async def test_keys_survive_restart_but_not_recovery(tmp_path):
    def load():
        with closing(open_journal(tmp_path)) as journal:
            return [key.info for key in journal.replay(ClusterState()).api_keys.values()]

    driver = create_driver(ListenConfig(tmp_path, "127.0.0.1", 1, 2), datetime.datetime.now(datetime.UTC))
    _, secret = driver.auth.api_keys.create("admin", ApiKeyRequest(), "127.0.0.1")
    await driver.events.compact()
    driver.auth.api_keys.create("admin", ApiKeyRequest(), "127.0.0.1")
    driver.auth.api_keys.authenticate(secret, "127.0.0.1")
    keys = driver.auth.api_keys.list_keys(None)
    await driver.stop()
    driver.drivers.own.sockets.rmdir()
    assert load() == keys
    apply_recovery(tmp_path, plan_recovery(tmp_path))
    assert load() == []


async def test_stream(api):
    for part in ("", "Hel", "lo", Answer(text="Hello", finish_reason="stop", prompt_tokens=1, completion_tokens=2)):
        api.parts.put_nowait(part)
    body = {**CHAT, "stream_options": {"include_usage": True}}
    start, comment, *events, done, _ = (await api.send(api.create_key()[1], "/v1/chat/completions", body))[1].split(
        "\n\n"
    )
    *chunks, usage = (json.loads(event.removeprefix("data: ")) for event in (start, *events))
    assert (comment, done) == (": keepalive", "data: [DONE]")
    assert [chunk["choices"][0]["delta"].get("content") for chunk in chunks] == ["", "Hel", "lo", None]
    assert (usage["choices"], usage["usage"]["total_tokens"]) == ([], 3)


@pytest.mark.parametrize("cause", ["key", "user", "expiry", "node", "bug"])
@pytest.mark.e2e
async def test_stream_ends_with_error(api, cause):
    await api.login("ada")
    key, secret = api.create_key("ada", lifetime=60)
    api.parts.put_nowait("Hel")
    with closing(await api.connect(secret, "/v1/chat/completions", CHAT)) as connection:
        response = await asyncio.to_thread(connection.getresponse)
        assert not api.server._budgets.anonymous.clients
        if cause == "key":
            api.keys.revoke(key.id, "ada")
        elif cause == "user":
            api.driver.auth.revoke("ada", "admin")
        elif cause == "expiry":
            api.keys._clock = lambda: time.time() + 61
            api.keys.end_invalid_requests()
        else:
            api.parts.put_nowait(RequestRejectedError("Lost", 503) if cause == "node" else KeyError())
        text = (await asyncio.to_thread(response.read)).decode()
    error = json.loads(text.rpartition("data: ")[2])["error"]
    assert (error["code"] or error["type"]) == ("server_error" if cause in ("node", "bug") else "invalid_api_key")
    assert "[DONE]" not in text
    assert api.closed.is_set()


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.e2e
async def test_disconnect_cancels(api, stream):
    with closing(await api.connect(api.create_key()[1], "/v1/chat/completions", {**CHAT, "stream": stream})):
        await api.started.wait()
    await api.closed.wait()


@pytest.mark.parametrize("host", ["127.0.0.1", "mesh.example.org"])
@pytest.mark.e2e
async def test_member_cannot_pose_as_driver(api, host):
    """A standard client checks host names, not roles. A node chooses its name, and can share the driver's address."""
    node = await api.login("mesh.example.org", Role.NODE)
    [socket] = bind_sockets(0, "127.0.0.1")
    impostor = ApiServer(create_api_application(api.driver, None), node.server_context(optional=True))
    impostor.add_sockets([socket])
    context = ssl.create_default_context(cafile=node.authority)
    try:
        with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
            await asyncio.open_connection(*socket.getsockname(), ssl=context, server_hostname=host)
    finally:
        impostor.stop()
        await impostor.close_all_connections()
