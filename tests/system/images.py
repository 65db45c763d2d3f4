"""A container image of the static BusyBox, and a registry that serves it."""

from __future__ import annotations

import hashlib
import io
import json
import os
import platform
import shutil
import ssl
import subprocess
import tarfile
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from computemesh.node_agent.batch.podman import explain_missing_programs, isolate

IMAGE = "localhost/tests/busybox:1"
ALLOW_IMAGES = 'images = ["localhost/tests/*"]\n'
PYTHON = b'#!/bin/sh\necho "\\"python3 $*\\""\n'
"""The image's ``python3``. It prints its arguments as a JSON string."""
OCI = "application/vnd.oci.image"


def require_podman() -> None:
    if reason := explain_missing_programs() or ("" if shutil.which("busybox") else "install busybox-static"):
        pytest.skip(reason)


def build_layer(owner: int = 0) -> bytes:
    busybox, archive = Path(str(shutil.which("busybox"))), io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, data in (("busybox", busybox.read_bytes()), ("python3", PYTHON)):
            entry = tarfile.TarInfo(f"bin/{name}")
            entry.size, entry.mode, entry.uid = len(data), 0o755, owner
            tar.addfile(entry, io.BytesIO(data))
        for name in set(subprocess.check_output([busybox, "--list"], text=True).split()) - {"busybox"}:
            entry = tarfile.TarInfo(f"bin/{name}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(entry)
    return archive.getvalue()


def import_image(home: Path) -> None:
    """Add `IMAGE` to the image store of the agent in `home`."""
    changes = ['--change=ENTRYPOINT=["/bin/echo"]', '--change=CMD=["default"]', "--change=VOLUME=/data"]
    with tempfile.TemporaryDirectory() as state:
        variables = {"PATH": os.environ["PATH"], "HOME": state, "XDG_RUNTIME_DIR": state}
        if os.geteuid():
            variables |= {"_CONTAINERS_USERNS_CONFIGURED": "done", "_CONTAINERS_ROOTLESS_UID": str(os.geteuid())}
        podman = ["podman", f"--root={home / 'images'}", f"--runroot={state}/run", f"--tmpdir={state}/tmp"]
        options = ["--storage-driver=overlay", "--cgroup-manager=cgroupfs", "--events-backend=none"]
        command = [*podman, *options, "import", "--quiet", *changes, "-", IMAGE]
        subprocess.run(isolate(command), input=build_layer(), env=variables, check=True)


class Registry(ThreadingHTTPServer):
    """Serves one image under every name. Clients must trust `certificate`. Requests wait until `released` is set."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _RegistryHandler)
        self.certificate, key = directory / "registry.crt", directory / "registry.key"
        request = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=registry"]
        names = ["-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run([*request, *names, "-keyout", key, "-out", self.certificate], check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, key)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.address = f"127.0.0.1:{self.server_port}"
        self.requested, self.released = threading.Event(), threading.Event()
        self.files = {"": b"{}"}
        layer = self._add("layer.v1.tar", build_layer(owner=1234))
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
        rootfs = {"type": "layers", "diff_ids": [layer["digest"]]}
        settings = {"os": "linux", "architecture": architecture, "rootfs": rootfs, "config": {}}
        config = self._add("config.v1+json", json.dumps(settings).encode())
        self.files["latest"] = json.dumps({"schemaVersion": 2, "config": config, "layers": [layer]}).encode()

    def _add(self, kind: str, data: bytes) -> dict[str, object]:
        self.files[digest := f"sha256:{hashlib.sha256(data).hexdigest()}"] = data
        return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(data)}


class _RegistryHandler(BaseHTTPRequestHandler):
    server: Registry

    def do_GET(self) -> None:
        self.server.requested.set()
        self.server.released.wait()
        data = self.server.files.get(self.path.rpartition("/")[2], b"")
        self.send_response(200 if data else 404)
        self.send_header("Content-Type", f"{OCI}.manifest.v1+json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


@contextmanager
def serve_registry(directory: Path) -> Iterator[Registry]:
    with Registry(directory) as registry:
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        try:
            yield registry
        finally:
            registry.released.set()
            registry.shutdown()
