"""One run: work on all nodes without a break, faults by the schedule, and a report of what became of both."""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from computemesh.chaos import invariants as checks
from computemesh.chaos.cluster import ChaosMesh
from computemesh.chaos.faults import begin
from computemesh.chaos.schedule import Strike
from computemesh.chaos.workloads import Round, Workload, starts
from computemesh.exceptions import ComputeMeshError
from computemesh.testing import DRIVER, ProcessExitedError

STUCK = 150.0
"""Seconds after which a round that takes ten without faults counts as stuck."""
BACK = 60.0
"""Seconds after a fault's end within which its node lends again."""
MOVE, MOVED = 2.0, 60.0
"""Seconds from the end of a move until somebody asks for the next one, and until nobody waits for its end."""


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened, `time` seconds after the start."""

    time: float
    what: str
    """A fault, a workload, or ``mesh``."""
    node: str
    text: str
    broken: bool = False
    """It breaks a promise."""


@dataclass(slots=True)
class Tally:
    """What became of one workload's rounds."""

    right: int = 0
    wrong: int = 0
    stuck: int = 0
    tasks: int = 0
    """That noted their start, each once."""
    repeated: int = 0
    """Starts beyond the first of each."""


@dataclass(slots=True)
class Report:
    """What became of a run."""

    workloads: dict[str, Tally]
    struck: int = 0
    survived: int = 0
    """Faults after which the node lent again in time."""
    moved: int = 0
    """Times that a running task has left a node for another."""
    lost: float = 0.0
    """Seconds of work that machines took along, as `mesh failures` has them."""
    broken: list[str] = field(default_factory=list)
    """Promises that were not kept."""


class Run:
    """A run on `mesh`; `tell` hears of each event, from several threads, one at a time."""

    def __init__(
        self, mesh: ChaosMesh, strikes: Iterable[Strike], workloads: Iterable[Workload], tell: Callable[[Event], None]
    ) -> None:
        self._mesh, self._strikes, self._workloads = mesh, tuple(strikes), tuple(workloads)
        self._listener = tell
        self.report = Report({workload.name: Tally() for workload in self._workloads})
        self._began = time.monotonic()
        self._enough = threading.Event()
        self._changed = threading.Condition()
        self._struck: set[int] = set()
        """Nodes that are not whole."""

    def _tell(self, what: str, node: str, text: str, broken: bool = False) -> None:
        with self._changed:
            event = Event(round(time.monotonic() - self._began, 1), what, node, text, broken)
            if broken:
                self.report.broken.append(f"{event.time:.1f} s, {what}{f' of {node}' if node else ''}: {text}")
            self._listener(event)

    def go(self, seconds: float, spared: int) -> Report:
        """Run for so long, at least; `spared` nodes are whole at any time.

        Raises:
            ComputeMeshError: the mesh did not come up, so there was nothing to disturb.
        """
        mesh = self._mesh
        mesh.start_driver()
        mesh.start_nodes(*mesh.nodes)
        self._tell("mesh", "", f"{len(mesh.nodes)} nodes lend")
        with mesh.dask_client() as client:
            self._began = time.monotonic()
            working = [self._beside(workload.name, self._work, client, workload) for workload in self._workloads]
            working.append(self._beside("moves", self._move_about, client))
            self._strike_all(client, spared)
            self._enough.wait(max(0.0, self._began + seconds - time.monotonic()))
            self._enough.set()
            for thread in working:
                thread.join()
            if left := checks.left_at_the_end(client):
                self._tell("scheduler", "", left, broken=True)
            failures = mesh.api.get("/v1/failures?count=10000")
            self.report.lost = round(sum(loss["seconds"] for loss in failures), 1)
            self.report.moved = len(mesh.events("migration-completed"))
        return self.report

    def look_back(self) -> None:
        """End the mesh in good order, and see what it has left."""
        self._mesh.shut_down()
        for line in checks.leaked(self._mesh, [DRIVER, *self._mesh.nodes]):
            self._tell("processes", "", line, broken=True)
        self._mesh.close()
        for line in checks.invalid_lines(sorted(self._mesh.folder.rglob("*.log*"))):
            self._tell("state", "", line, broken=True)

    def _beside(self, what: str, act: Callable[..., None], *about: Any) -> threading.Thread:
        """Do something beside all the rest; whatever ends it but its own end is seen."""

        def seen() -> None:
            try:
                act(*about)
            except Exception as error:
                self._tell(what, "", f"ended with {error!r}", broken=True)

        thread = threading.Thread(target=seen, daemon=True)
        thread.start()
        return thread

    # ------------------------------------------------------------ faults

    def _strike_all(self, client: Any, spared: int) -> None:
        striking = []
        for strike in self._strikes:
            time.sleep(max(0.0, self._began + strike.at - time.monotonic()))
            with self._changed:
                # A busy machine takes longer than the schedule thinks until a node is whole again.
                self._changed.wait_for(lambda strike=strike: self._may(strike, spared))  # type: ignore[misc]
                self._struck.add(strike.node)
                self.report.struck += 1
            striking.append(self._beside(strike.fault, self._strike, client, strike))
        for thread in striking:
            thread.join()

    def _may(self, strike: Strike, spared: int) -> bool:
        return strike.node not in self._struck and len(self._mesh.nodes) - len(self._struck) > spared

    def _strike(self, client: Any, strike: Strike) -> None:
        node, survived = self._mesh.nodes[strike.node], False
        try:
            with begin(self._mesh, strike, client) as what:
                self._tell(strike.fault, node, f"{what}, for {strike.lasts:g} s")
                time.sleep(strike.lasts)
            over = time.monotonic()
            self._mesh.wait_for_nodes(node, timeout=BACK)
            self._tell(strike.fault, node, f"over; it lends again after {time.monotonic() - over:.1f} s")
            survived = True
        except (ComputeMeshError, ProcessExitedError, OSError, subprocess.SubprocessError) as error:
            self._tell(strike.fault, node, _in_words(error), broken=True)
        finally:
            with self._changed:
                self.report.survived += survived
                self._struck.discard(strike.node)
                self._changed.notify_all()

    # ------------------------------------------------------------ work

    def _move_about(self, client: Any) -> None:
        """Have whatever can travel do so, one after the other: faults strike at any moment of a move."""
        while not self._enough.wait(MOVE):
            for key in client.run_on_scheduler(checks.travellers):
                # One that is gone, or finds no other node just now, stays where it is.
                with suppress(ComputeMeshError):
                    self._mesh.api.post("/v1/migrate", {"key": key}, timeout=MOVED)

    def _work(self, client: Any, workload: Workload) -> None:
        tally, number = self.report.workloads[workload.name], 0
        while not self._enough.is_set() and not tally.stuck:
            number += 1
            journal = self._mesh.shared / f"{workload.name}-{number}"
            journal.touch()
            journal.chmod(0o666)
            began = time.monotonic()
            wrong = self._one_round(client, workload, journal, tally)
            text = f"round {number}: {wrong or 'right'}, {time.monotonic() - began:.1f} s"
            self._tell(workload.name, "", text, broken=bool(wrong))
            if not wrong:
                journal.unlink()

    def _one_round(self, client: Any, workload: Workload, journal: Path, tally: Tally) -> str:
        """Return what was wrong, if anything."""
        going = None
        try:
            going = workload.begin(client, str(journal))
            answer = going.future.result(timeout=STUCK)
        except Exception as error:
            if going is None or going.future.done():
                tally.wrong += 1
                return f"ended with {error!r}"
            tally.stuck += 1
            file = self._mesh.folder / f"stuck-{journal.name}.txt"
            file.write_text(client.run_on_scheduler(checks.story), "utf-8")
            return f"stuck; what the scheduler knows is in {file}"
        finally:
            # An error keeps the frames that it came through, and with them the future.
            if going is not None:
                going.future.release()
        return _count(going, answer, starts(journal), tally)


def _count(going: Round, answer: Any, begun: dict[str, int], tally: Tally) -> str:
    """Add a round to its tally; return what was wrong, if anything."""
    tally.tasks += len(begun)
    tally.repeated += sum(begun.values()) - len(begun)
    if answer != going.expected:
        tally.wrong += 1
        return f"the answer is {str(answer)[:300]}, not {str(going.expected)[:300]}"
    if len(begun) != going.tasks:
        tally.wrong += 1
        return f"{len(begun)} tasks noted their start, not {going.tasks}"
    tally.right += 1
    return ""


def _in_words(error: Exception) -> str:
    said = getattr(error, "stderr", None)
    return f"{error}{f' ({said.strip()[-300:]})' if isinstance(said, str) else ''}"
