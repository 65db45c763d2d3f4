"""Console output of ``mesh chaos``."""

from __future__ import annotations

import json
from dataclasses import asdict

from rich.console import Console
from rich.table import Table
from rich.text import Text

from computemesh.chaos.runner import ChaosEvent, ChaosReport


class ChaosPrinter:
    """Prints events and the final report as text or as JSON Lines."""

    def __init__(self, as_json: bool) -> None:
        self._json = as_json
        # Soft wrapping keeps lines intact when the output is redirected.
        self._console = Console(highlight=False, soft_wrap=True)

    def print_message(self, text: str) -> None:
        """Print a message, except in JSON mode."""
        if not self._json:
            self._console.print(Text(text))

    def print_event(self, event: ChaosEvent) -> None:
        """Print one event."""
        if self._json:
            print(json.dumps(asdict(event)), flush=True)
            return
        style = "bold red" if event.violation else "" if event.node else "dim"
        self._console.print(Text(f"{event.time:7.1f} s  {event.source:<11}{event.node:<5}{event.text}", style))

    def print_report(self, report: ChaosReport, command: str, directory: str) -> None:
        """Print the results, the `command` that reproduces the run, and the log `directory` if a check failed."""
        if self._json:
            print(json.dumps({**asdict(report), "command": command, "logs": directory}), flush=True)
            return
        table = Table(box=None, pad_edge=False, header_style="bold")
        for column in ("WORKLOAD", "PASSED", "FAILED", "STUCK", "TASKS", "RETRIES"):
            table.add_column(column, justify="left" if column == "WORKLOAD" else "right")
        for name, stats in report.workloads.items():
            style = "red" if stats.failed or stats.stuck else ""
            counts = (stats.passed, stats.failed, stats.stuck, stats.tasks, stats.retries)
            table.add_row(name, *map(str, counts), style=style)
        self._console.print()
        self._console.print(table)
        survived = f"{report.survived} of {report.injected} faults survived"
        self.print_message(f"\n{survived}, {report.migrations} migrations, {report.lost_seconds:.1f} s of work lost.")
        if report.terms:
            self.print_message(
                f"{report.terms} terms, {report.scheduler_moves} scheduler moves, {report.acknowledged} acknowledged "
                f"writes, {report.unavailable} requests failed because the mesh was unavailable."
            )
        if report.violations:
            self._console.print(Text(f"\n{len(report.violations)} invariant violations:", "bold red"))
            for line in report.violations:
                self.print_message(f"  {line}")
            self.print_message(f"\nLogs: {directory}")
        self.print_message(f"To reproduce: {command}")
