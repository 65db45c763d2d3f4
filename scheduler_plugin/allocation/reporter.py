"""Sends the cluster's demand to the driver, and applies the driver's notices about missing slots."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from computemesh.exceptions import ClusterStartError
from computemesh.protocol.scheduler import AllocationNotice, DemandReport
from computemesh.scheduler_plugin.allocation.demand import DemandTracker, exceeds_slots
from computemesh.scheduler_plugin.compat import task_state
from computemesh.scheduler_plugin.compat.adapter import SchedulerAdapter
from computemesh.scheduler_plugin.workers.registry import WorkerRegistry

CHECK_DELAY = 0.01
"""Seconds from a change until the demand is computed, while the cluster has enough slots."""
REPORT_INTERVAL = 0.25
"""Minimum seconds between reports. The first report of a shortage is sent without this delay."""
MAX_CPU_SHARE = 0.01
"""Fraction of the scheduler's time that computing the demand may take. This matters in a large mesh."""


class DemandReporter:
    """Reports the demand after it has changed."""

    def __init__(self, adapter: SchedulerAdapter, registry: WorkerRegistry, tracker: DemandTracker) -> None:
        self._scheduler, self._registry, self._tracker = adapter.scheduler, registry, tracker
        self._loop = asyncio.get_running_loop()
        self._send: Callable[[DemandReport], None] | None = None
        self._last_report: DemandReport | None = None
        self._last_sent = -math.inf
        self._delay = CHECK_DELAY
        self._short_of_slots = False
        self._timer: asyncio.TimerHandle | None = None
        self.check_pending = False
        """While this is True, a call of `check_soon` is unnecessary."""
        self.notice = AllocationNotice()
        adapter.on_close(self._cancel_timer)

    def connect(self, send: Callable[[DemandReport], None] | None) -> None:
        """Pass the current demand and each later change to `send`. None stops the reports."""
        self._send, self._last_report, self._last_sent = send, None, -math.inf
        self._check()

    def set_notice(self, notice: AllocationNotice) -> None:
        """Record why the cluster lacks slots. While the notice has an error, tasks without a worker fail."""
        self.notice = notice
        self._check()

    def set_fire_and_forget_tasks(self, count: int) -> None:
        """Record the number of unfinished fire-and-forget tasks."""
        if count != self._tracker.fire_and_forget_tasks:
            self._tracker.fire_and_forget_tasks = count
            self.check_soon()

    def on_slots_changed(self) -> None:
        """Report the next shortage without delay if the last one has ended."""
        report = self._last_report
        if self._short_of_slots and report is not None and not exceeds_slots(report.demand, self._registry.nodes):
            self._short_of_slots = self.check_pending = False
        self.check_soon()

    def check_soon(self) -> None:
        """Note that the demand may have changed."""
        if self.check_pending:
            return
        self.check_pending = True
        if self._send is None and not self.notice.error:
            return  # `connect` and `set_notice` perform the check.
        when = self._loop.time() + self._delay
        if self._short_of_slots and not self.notice.error:
            when = max(when, self._last_sent + REPORT_INTERVAL)
        self._schedule(when)

    def _schedule(self, when: float) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_at(when, self._check)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        self._cancel_timer()
        self.check_pending = False
        if self.notice.error:
            self._fail_unplaced()
        if self._send is None:
            return
        start = time.thread_time()
        report = self._tracker.build_report()
        if report != self._last_report:
            short_of_slots = exceeds_slots(report.demand, self._registry.nodes)
            now = self._loop.time()
            if (short_of_slots and not self._short_of_slots) or now >= self._last_sent + REPORT_INTERVAL:
                self._last_report, self._last_sent, self._short_of_slots = report, now, short_of_slots
                self._send(report)
            else:
                self._schedule(self._last_sent + REPORT_INTERVAL)
        self._delay = min(REPORT_INTERVAL, max(CHECK_DELAY, (time.thread_time() - start) / MAX_CPU_SHARE))

    def _fail_unplaced(self) -> None:
        scheduler, error = self._scheduler, ClusterStartError(self.notice.error)
        for ts in [*scheduler.queued, *scheduler.unrunnable]:
            if ts.state in ("queued", "no-worker"):  # An earlier failure may have released it.
                task_state.fail(scheduler, ts, error)
