"""What a user has running: ``mesh.jobs()``, ``mesh.job(id)``, and jobs kept after the notebook was closed."""

from __future__ import annotations

import getpass
import itertools
import re
import time
import uuid
from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

from dask.utils import key_split

from computemesh import config
from computemesh.exceptions import InvalidRequirementError, JobNotFoundError
from computemesh.kernel.client import dask_compat
from computemesh.kernel.client.futures import LIVE_SECONDS
from computemesh.kernel.display.progress import format_elapsed, format_panel_link
from computemesh.models.jobs import DetachedJobRecord, parse_job_record

# Jobs that stay on the mesh after their notebook has ended: records at the scheduler, beside the results they hold.
# Dask's published data sets hold keys for nobody in particular. A job's whole record stands in the data set's name,
# as JSON, so that listing jobs unpickles nothing that somebody else has written; the data set holds only the keys.


def split_expired(
    records: Sequence[DetachedJobRecord], now: float
) -> tuple[list[DetachedJobRecord], list[DetachedJobRecord]]:
    """Return the records that count, and those whose time is over."""
    live = [each for each in records if each.expires_at > now]
    return live, [each for each in records if each.expires_at <= now]


def put(client: Any, record: DetachedJobRecord, keys: Sequence[Any]) -> None:
    """Hold `keys` under `record` until it is deleted."""

    async def asked() -> None:
        await client.scheduler.publish_put(
            names=[record.dataset],
            keys=[list(keys)],
            data=[None],
            override=True,
            client=client.id,
            uid=_flushed(client),
        )

    client.sync(asked)


def records(client: Any) -> list[DetachedJobRecord]:
    """Return all kept jobs of the mesh, everybody's."""

    async def asked() -> Any:
        return await client.scheduler.publish_list()

    return [record for record in map(parse_job_record, client.sync(asked)) if record is not None]


def keys_of(client: Any, record: DetachedJobRecord) -> list[Any]:
    """Return the keys that `record` holds; none when it is gone."""
    from distributed.core import rpc

    async def asked() -> Any:
        # Not deserialised: what lies beside the keys may have been written by anybody.
        async with rpc(
            client.scheduler.address,
            deserialize=False,
            connection_args=client.connection_args,
        ) as scheduler:
            return await scheduler.publish_get(names=[record.dataset])

    found = client.sync(asked)[0]
    return [] if found is None else list(found["keys"])


def delete(client: Any, gone: Sequence[DetachedJobRecord]) -> None:
    """Let these jobs' results go."""

    async def asked() -> None:
        await client.scheduler.publish_delete(
            names=[record.dataset for record in gone], client=client.id, uid=_flushed(client)
        )

    if gone:
        client.sync(asked)


def _flushed(client: Any) -> str:
    """Let the scheduler first read what this client has sent before; return the mark that it waits for."""
    uid = uuid.uuid4().hex
    dask_compat.send_to_scheduler(client, {"op": "publish_flush_batched_send", "uid": uid})
    return uid


REMEMBERED = 500
"""Jobs of this process that `jobs` can list."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_OPEN = frozenset({"running", "waiting"})
_STATES = {"memory": "finished", "erred": "failed", "processing": "running"}


@dataclass(frozen=True, slots=True)
class _Record:
    id: str
    kind: str
    title: str
    keys: tuple[Any, ...]
    since: float


_records: OrderedDict[str, _Record] = OrderedDict()
_numbers = itertools.count(1)


class Job:
    """Some work on the mesh: its futures, how far it is, and how to end it. Shows itself as one line.

    Attributes:
        id: what `mesh.job` takes; the name that it is kept under, or a number in this process.
        kind: ``submit``, ``map``, or what registered it.
        title: what runs, for people.
        kept: until when it is kept (seconds since the epoch); None while only this process holds it.
    """

    def __init__(
        self,
        id: str,  # noqa: A002 - what users call it
        kind: str,
        title: str,
        keys: Sequence[Any],
        since: float,
        client: Any,
        kept: float | None = None,
    ) -> None:
        self.id = id
        self.kind = kind
        self.title = title
        self.created_at = since
        self.expires_at = kept
        self._keys = list(keys)
        self._client = client
        self._futures: list[Any] | None = None

    @property
    def futures(self) -> list[Any]:
        """Its futures, in order."""
        if self._futures is None:
            from computemesh.kernel.client.futures import MeshFuture

            self._futures = [MeshFuture(key, self._client) for key in self._keys]
            # Dask tells the scheduler only of futures that come from elsewhere by themselves.
            dask_compat.send_to_scheduler(
                self._client, {"op": "client-desires-keys", "keys": list(self._keys), "client": self._client.id}
            )
        return self._futures

    @property
    def key(self) -> Any:
        """The Dask key of its first task, as `mesh.why` takes it."""
        return self._keys[0]

    @property
    def counts(self) -> Mapping[str, int]:
        """How many of its tasks are ``finished``, ``failed``, ``running``, ``waiting`` or ``gone``."""
        return Counter(_states(self._client, self._keys))

    @property
    def status(self) -> str:
        """One word for all: ``running`` and ``waiting`` before ``failed``, that before ``finished``; else ``gone``."""
        return _status(self.counts)

    def result(self, timeout: float | None = None) -> Any:
        """Wait and return the result, of a map the list of results.

        Raises:
            JobNotFoundError: its results have been let go.
            TimeoutError: it took longer than `timeout` seconds; it goes on.
            Exception: what the first failed task raised.
        """
        if self.counts.get("gone"):
            raise JobNotFoundError(
                f"Job {self.id}: the mesh no longer has {self.counts['gone']} of its {len(self._keys)} results; they "
                "were forgotten, cancelled, or lost with the scheduler. Submit it again"
            )
        deadline = None if timeout is None else time.monotonic() + timeout
        results = [
            future.result(None if deadline is None else max(0.0, deadline - time.monotonic()))
            for future in self.futures
        ]
        return results[0] if self.kind == "submit" and len(results) == 1 else results

    def cancel(self) -> None:
        """End it: what waits does not start, what runs is ended where it can be; it is kept no longer."""
        futures = self.futures
        self._release()
        self._client.cancel(futures, force=True)

    def forget(self) -> None:
        """Keep it no longer; its results go when nobody holds their futures."""
        self._release()
        self._futures = None
        _records.pop(self.id, None)

    def _release(self) -> None:
        if self.expires_at is not None:
            mine = [each for each in records(self._client) if (each.user, each.id) == (_user(), self.id)]
            delete(self._client, mine)
            self.expires_at = None

    def __repr__(self) -> str:
        return f"<Job {self.id}: {self.kind} {self.title}, {_said(self.counts)}, {_ago(self.created_at)}{_kept(self.expires_at)}>"

    def _repr_html_(self) -> str:
        counts = self.counts
        total, done = sum(counts.values()), counts.get("finished", 0) + counts.get("failed", 0)
        bar = f"<progress max='{total}' value='{done}' style='width:16em'></progress> " if total > 1 else ""
        text = (
            f"Job {self.id}: {self.kind} {self.title}, {_said(counts)}, {_ago(self.created_at)}{_kept(self.expires_at)}"
        )
        link = format_panel_link(key_split(self.key)) if _status(counts) in _OPEN else ""
        return f"<div role='status'>{bar}<small>{escape(text)}</small>{link}</div>"

    def _ipython_display_(self) -> None:
        from computemesh.kernel.display.renderers import show_live

        show_live(self, lambda: self, lambda job: job.status in _OPEN, LIVE_SECONDS)


class JobList(tuple[Job, ...]):
    """Jobs, newest first; shows itself as a table."""

    __slots__ = ()

    def _rows(self) -> list[tuple[str, ...]]:
        return [
            (
                job.id,
                f"{job.kind} {job.title}",
                job.status,
                _said(job.counts),
                _ago(job.created_at),
                _kept(job.expires_at, "-"),
            )
            for job in self
        ]

    def __repr__(self) -> str:
        if not self:
            return "No jobs."
        table = [_HEADINGS, *self._rows()]
        widths = [max(len(line[column]) for line in table) for column in range(len(_HEADINGS))]
        return "\n".join(
            "  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)).rstrip() for line in table
        )

    def _repr_html_(self) -> str:
        if not self:
            return "<p>No jobs.</p>"
        head = "".join(f"<th style='text-align:left'>{title}</th>" for title in _HEADINGS)
        rows = "".join(
            "<tr>" + "".join(f"<td style='text-align:left'>{escape(text)}</td>" for text in row) + "</tr>"
            for row in self._rows()
        )
        return f"<table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table>"

    def _ipython_display_(self) -> None:
        from computemesh.kernel.display.renderers import show_live

        show_live(self, jobs, lambda found: any(job.status in _OPEN for job in found), LIVE_SECONDS, "jobs")

    def __rich__(self) -> Any:
        from rich.table import Table

        table = Table(*_HEADINGS)
        for row in self._rows():
            table.add_row(*row)
        return table


_HEADINGS = ("job", "what", "state", "tasks", "since", "kept")


def next_job_number() -> int:
    """Return a number that no other job of this process has, cells' included."""
    return next(_numbers)


def register(kind: str, title: str, futures: Sequence[Any]) -> Job:
    """Make work known to `jobs`, under a number. Only its keys are remembered: the futures are the caller's to hold."""
    job = Job(str(next_job_number()), kind, title, [future.key for future in futures], time.time(), futures[0].client)
    _records[job.id] = _Record(job.id, kind, title, tuple(job._keys), job.created_at)
    while len(_records) > REMEMBERED:
        _records.popitem(last=False)
    job._futures = list(futures)
    return job


def keep(futures: Any, name: str, *, ttl: float | str | None = None, kind: str = "map", title: str = "") -> Job:
    """Keep futures on the mesh under `name` after this process has ended; `mesh.job(name)` picks them up anywhere.

    Args:
        futures: a future or a list of them.
        name: letters, digits, dots, hyphens; a job of yours that has this name is let go.
        ttl: how long, such as ``"12 hours"`` (``notebook.job-ttl``).
        kind: what `jobs` says that it is.
        title: what `jobs` says that it does; by default its tasks' name.

    Raises:
        InvalidRequirementError: the name or the time cannot be used.
    """
    given = list(futures) if isinstance(futures, Iterable) and not hasattr(futures, "key") else [futures]
    check_name(name)
    if not given:
        raise InvalidRequirementError(f"job={name!r} has no tasks to keep")
    client, now = given[0].client, time.time()
    said = title or str(given[0].key).partition("-")[0]
    record = DetachedJobRecord(name, _user(), kind, said, len(given), now, now + seconds_of(ttl))
    old = [each for each in records(client) if (each.user, each.id) == (record.user, name)]
    put(client, record, [future.key for future in given])
    delete(client, old)
    job = Job(name, kind, said, [future.key for future in given], now, client, record.expires_at)
    job._futures = given
    return job


def jobs() -> JobList:
    """Return this user's jobs: those of this process whose results the mesh still has, and those that are kept."""
    from computemesh.kernel.client.connection import get_mesh

    client = get_mesh().client
    found = [Job(each.id, each.kind, each.title, each.keys, each.since, client) for each in list(_records.values())]
    present = [job for job in found if set(_states(client, job._keys)) != {"gone"}]
    kept = [
        Job(each.id, each.kind, each.title, keys_of(client, each), each.created_at, client, each.expires_at)
        for each in _live(client)
    ]
    return JobList(sorted([*present, *kept], key=lambda job: job.created_at, reverse=True))


def job(id: str | int) -> Job:  # noqa: A002 - what users call it
    """Return a job by its number in this process, or by the name that it is kept under, from any process of its user.

    Raises:
        JobNotFoundError: there is none; names those that there are.
    """
    from computemesh.kernel.client.connection import get_mesh

    client = get_mesh().client
    live = _live(client)
    for each in live:
        if each.id == str(id):
            keys = keys_of(client, each)
            return Job(each.id, each.kind, each.title, keys, each.created_at, client, each.expires_at)
    record = _records.get(str(id))
    if record is not None:
        return Job(record.id, record.kind, record.title, record.keys, record.since, client)
    names = ", ".join([*(each.id for each in live), *_records]) or "none"
    raise JobNotFoundError(
        f"There is no job {id!r} of {_user()}'s on this mesh (there are: {names}): jobs that nobody kept end with "
        "their notebook, kept ones after their ttl"
    )


def check_name(name: Any) -> None:
    """Raise `InvalidRequirementError` unless a job can be called `name`."""
    if not isinstance(name, str) or not _NAME.fullmatch(name) or name.isdigit():
        raise InvalidRequirementError(
            f"job={name!r} is not usable: give a name of letters, digits, dots, hyphens, at most 64, such as 'fit-1'"
        )


def seconds_of(ttl: float | str | None) -> float:
    """Return how long a job is kept. Raises `InvalidRequirementError` for what is no time."""
    if ttl is None:
        return config.get_seconds("notebook.job-ttl")
    from dask.utils import parse_timedelta

    try:
        found = float(parse_timedelta(ttl))
    except (TypeError, ValueError, KeyError):
        found = 0.0
    if not 0 < found < float("inf"):
        raise InvalidRequirementError(f"ttl={ttl!r} is not usable: give a time such as '12 hours'")
    return found


def _live(client: Any) -> list[DetachedJobRecord]:
    """Return this user's kept jobs; those over their time are let go on the way."""
    own = [each for each in records(client) if each.user == _user()]
    live, expired = split_expired(own, time.time())
    delete(client, expired)
    return list(live)


def _user() -> str:
    from computemesh.kernel.client.connection import get_mesh

    identity = get_mesh().identity
    return identity.name if identity is not None else getpass.getuser()


def _states(client: Any, keys: Sequence[Any]) -> list[str]:
    async def asked() -> Any:
        return await client.scheduler.get_task_status(keys=list(keys))

    found = client.sync(asked)
    return ["gone" if found[key] is None else _STATES.get(found[key], "waiting") for key in keys]


def _status(counts: Mapping[str, int]) -> str:
    for state in ("running", "waiting", "failed", "finished"):
        if counts.get(state):
            return state
    return "gone"


def _said(counts: Mapping[str, int]) -> str:
    order = ("finished", "running", "waiting", "failed", "gone")
    return ", ".join(f"{counts[state]} {state}" for state in order if counts.get(state)) or "no tasks"


def _ago(since: float) -> str:
    return f"{format_elapsed(max(0.0, time.time() - since))} ago"


def _kept(until: float | None, otherwise: str = "") -> str:
    if until is None:
        return otherwise
    when = time.strftime("%d %b %H:%M", time.localtime(until))
    return f"until {when}" if otherwise else f", kept until {when}"
