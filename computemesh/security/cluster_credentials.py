"""Store a cluster's credentials. Unlike `dask_tls`, this module does not import `distributed`."""

from __future__ import annotations

import json
from pathlib import Path

from computemesh.models.clusters import ClusterCredentials
from computemesh.security.credentials import write_private

AUTHORITY_FILE, CERTIFICATE_FILE, METADATA_FILE = "ca.crt", "own.pem", "cluster.json"


def save_cluster_credentials(directory: Path, credentials: ClusterCredentials) -> None:
    """Store credentials for `ClusterSecurity`. Existing instances use the new certificate for later connections."""
    write_private(directory / AUTHORITY_FILE, credentials.authority.encode())
    # One file, so that a renewal replaces the key and the certificate atomically.
    write_private(directory / CERTIFICATE_FILE, (credentials.key + credentials.certificate).encode())
    metadata = {"cluster": credentials.cluster, "scheduler": credentials.scheduler}
    write_private(directory / METADATA_FILE, json.dumps(metadata).encode())


def read_scheduler_address(directory: Path, default: str) -> str:
    """Return the stored address of the scheduler, which changes when it moves. Return `default` if there is none."""
    try:
        return str(json.loads((directory / METADATA_FILE).read_bytes())["scheduler"])
    except OSError:  # The owner of the directory has removed it.
        return default
