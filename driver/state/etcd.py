"""A client for the JSON API of etcd 3.4 and later, with authentication and failover between endpoints."""

from __future__ import annotations

import http.client
import json
import ssl
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.exceptions import ConfigurationError

DEFAULT_PORT = 2379
REQUEST_TIMEOUT = 1.0
"""Seconds after which the next endpoint is tried."""
_OPTIONS = ("password-file", "tls", "cacert", "cert", "key")
_AUTHENTICATE = "auth/authenticate"


class _ResponseError(Exception):
    """etcd has answered with an error."""


class EtcdClient:
    """A client for one thread at a time.

    Parameters
    ----------
    url : str
        ``etcd://USER:PASSWORD@HOST:PORT,HOST:PORT/PREFIX?OPTIONS``. The option ``password-file`` replaces the password.
        ``cacert``, ``cert`` and ``key`` name PEM files and enable TLS. ``tls=true`` enables it with the system's CAs.

    Raises
    ------
    ConfigurationError
        If the URL is invalid or has no credentials, or a file cannot be read.
    """

    def __init__(self, url: str) -> None:
        try:
            # `urlsplit` rejects a list of IPv6 addresses.
            authority, _, rest = url.removeprefix("etcd://").replace("?", "/?", 1).partition("/")
            credentials, _, hosts = authority.rpartition("@")
            path, _, query = rest.partition("?")
            options = dict(parse_qsl(query.replace("+", "%2B"), strict_parsing=True, keep_blank_values=True))
            parts = [urlsplit(f"//{host}") for host in hosts.split(",")]
            self._endpoints = [(part.hostname or "", part.port or DEFAULT_PORT) for part in parts]
            valid = url.startswith("etcd://") and "@" not in rest and all(host for host, _ in self._endpoints)
        except ValueError:  # The message can contain the password.
            valid = False
        if not valid or not options.keys() <= set(_OPTIONS) or options.get("tls", "true") != "true":
            raise ConfigurationError(
                "The election URL is invalid. Use etcd://USER:PASSWORD@HOST:PORT,HOST:PORT/PREFIX, and percent-encode "
                "special characters in its values. The options are password-file, tls=true, cacert, cert and key."
            )
        self.prefix = "/" + (unquote(path).strip("/") or "computemesh")
        self.name = f"etcd://{hosts}{self.prefix}"
        """The URL without credentials and options."""
        self._user, _, self._password = (unquote(part) for part in credentials.partition(":"))
        try:
            if file := options.pop("password-file", ""):
                self._password = Path(file).read_text("utf-8").rstrip("\r\n")
            self._tls = ssl.create_default_context(cafile=options.get("cacert")) if options else None
            if self._tls is not None and "cert" in options:
                self._tls.load_cert_chain(options["cert"], options.get("key"))
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"Cannot read the password or TLS files for {self.name}: {error}.") from None
        if not self._user or not self._password:
            raise self._anonymous_error("The URL has no user or no password")
        self._token = ""

    def call(self, method: str, request: Mapping[str, object], deadline: float) -> dict[str, Any]:
        """Send an idempotent request, such as ``kv/range``, to the first endpoint that works.

        Raises
        ------
        StoreUnavailableError
            If no endpoint has answered by `deadline`, a value of `time.monotonic`.
        ConfigurationError
            If etcd rejects the credentials, or does not require any.
        """
        reason = "no response"
        for _ in range(len(self._endpoints) + 1):  # One more attempt replaces an expired token.
            if time.monotonic() >= deadline:
                break
            try:
                if not self._token:
                    login = {"name": self._user, "password": self._password}
                    self._token = self._post(_AUTHENTICATE, login, deadline)["token"]
                return self._post(method, request, deadline)
            except (_ResponseError, OSError, http.client.HTTPException, ValueError, KeyError) as error:
                reason = str(error) or "no response"
                if isinstance(error, _ResponseError):
                    self._check_credentials(reason)
                    if "token" in reason or "auth" in reason or "user name" in reason:
                        self._token = ""
                        continue
                self._endpoints.append(self._endpoints.pop(0))
        raise StoreUnavailableError(f"{self.name} is unavailable ({reason}). Check that a majority of etcd runs.")

    def _check_credentials(self, reason: str) -> None:
        if "authentication is not enabled" in reason:
            raise self._anonymous_error("It accepts anonymous writes") from None
        if "authentication failed" in reason or "permission denied" in reason or "CommonName" in reason:
            raise ConfigurationError(
                f"{self.name} rejects the user {self._user} ({reason}). Check the password, and that the user may read "
                f"and write the keys with the prefix {self.prefix}/."
            ) from None

    def _anonymous_error(self, reason: str) -> ConfigurationError:
        return ConfigurationError(
            f"Cannot use {self.name}. {reason}. Users' schedulers share the driver's network, so their code could "
            "change the leader. Create a user, run `etcdctl auth enable`, and name the user and password in the URL."
        )

    def _post(self, method: str, request: Mapping[str, object], deadline: float) -> dict[str, Any]:
        timeout = max(0.01, min(REQUEST_TIMEOUT, deadline - time.monotonic()))
        host, port = self._endpoints[0]
        headers = {} if method == _AUTHENTICATE else {"Authorization": self._token}
        connection = (
            http.client.HTTPSConnection(host, port, timeout=timeout, context=self._tls)
            if self._tls
            else http.client.HTTPConnection(host, port, timeout=timeout)
        )
        future: Future[tuple[int, bytes]] = Future()

        def send() -> None:
            try:
                with closing(connection):
                    connection.request("POST", f"/v3/{method}", json.dumps(request), headers)
                    response = connection.getresponse()
                    future.set_result((response.status, response.read()))
            except Exception as error:
                future.set_exception(error)

        # A socket's timeout does not cover DNS.
        threading.Thread(target=send, name="etcd", daemon=True).start()
        status, body = future.result(timeout)
        if status != http.HTTPStatus.OK or "error" in (result := dict(json.loads(body))):
            raise _ResponseError(_extract_message(body))
        return result


def _extract_message(body: bytes) -> str:
    try:
        content = json.loads(body)
        return str(content.get("message") or content["error"]["message"])
    except (ValueError, LookupError, TypeError, AttributeError):
        return " ".join(body[:200].decode(errors="replace").split())
