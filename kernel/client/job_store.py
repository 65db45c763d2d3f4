"""Storage of detached jobs, which outlive their client, as Dask published datasets.

A dataset holds only the job's keys. The job's record is encoded as JSON in the dataset's name, so that listing jobs
needs neither the job's packages nor, on a shared external cluster, trust in the other users.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence

from dask.typing import Key
from distributed import Client, rpc

from computemesh.exceptions import SchedulerRestartedError
from computemesh.kernel.client import dask_compat
from computemesh.models.jobs import DetachedJobRecord, parse_job_record
from computemesh.protocol.dask_extensions import CHECK_STORAGE_OP
from computemesh.security.dask_tls import ClusterSecurity

LIST_TIMEOUT = 10.0  # seconds


def publish(client: Client, record: DetachedJobRecord, keys: Sequence[Key]) -> None:
    """Retain `keys` on the scheduler until `record` is deleted. On a mesh, wait until the driver has stored them."""
    dataset = {"names": [record.dataset], "keys": [list(keys)], "data": [None], "override": True}
    try:
        dask_compat.call_scheduler(client, "publish_put", **dataset, client=client.id, uid=_flush(client))
    except SchedulerRestartedError:  # The job may have been stored. In that case, it replaces itself.
        dask_compat.call_scheduler(client, "publish_put", **dataset, client=client.id, uid=_flush(client))


def check_storage(client: Client) -> None:
    """Raise `RequestRejectedError` if the client's cluster is on a mesh whose driver cannot store a job now."""
    if isinstance(client.security, ClusterSecurity):
        dask_compat.call_scheduler(client, CHECK_STORAGE_OP)


def list_records(client: Client) -> list[DetachedJobRecord]:
    """Return the detached jobs of all users."""
    names = dask_compat.call_scheduler(client, "publish_list")
    return [record for record in map(parse_job_record, names) if record is not None]


def list_cluster_records(client: Client, security: ClusterSecurity) -> list[DetachedJobRecord]:
    """Return the detached jobs of another cluster, without registering there. This uses the event loop of `client`."""

    async def fetch() -> list[str]:
        async with rpc(security.scheduler_address, connection_args=security.get_connection_args("client")) as scheduler:
            return list(await scheduler.publish_list())

    names = client.sync(fetch, callback_timeout=LIST_TIMEOUT)
    return [record for record in map(parse_job_record, names) if record is not None]


def get_keys(client: Client, record: DetachedJobRecord) -> list[Key]:
    """Return the keys of a job, or an empty list if it was deleted."""

    async def fetch() -> list[Key]:
        # Any user can write the dataset's payload, so it must not be deserialized.
        async with rpc(
            dask_compat.get_scheduler_address(client), deserialize=False, connection_args=client.connection_args
        ) as scheduler:
            (dataset,) = await scheduler.publish_get(names=[record.dataset])
        return [] if dataset is None else dataset["keys"]

    return list(client.sync(fetch))


def delete(client: Client, records: Sequence[DetachedJobRecord]) -> None:
    """Delete jobs and release their keys."""
    if records:
        names = [record.dataset for record in records]
        dask_compat.call_scheduler(client, "publish_delete", names=names, client=client.id, uid=_flush(client))


def split_expired(
    records: Sequence[DetachedJobRecord], now: float
) -> tuple[list[DetachedJobRecord], list[DetachedJobRecord]]:
    """Return the valid records and the expired ones."""
    valid = [record for record in records if record.expires_at > now]
    return valid, [record for record in records if record.expires_at <= now]


def _flush(client: Client) -> str:
    """Send a marker on the batched stream and return its ID. An RPC with this ID waits for all earlier messages."""
    uid = uuid.uuid4().hex
    dask_compat.send_to_scheduler(client, {"op": "publish_flush_batched_send", "uid": uid})
    return uid
