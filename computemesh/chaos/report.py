"""What `mesh chaos` prints: each event as it happens, then what became of work and faults."""

from __future__ import annotations

import json
from dataclasses import asdict

from rich.console import Console
from rich.table import Table
from rich.text import Text

from computemesh.chaos.runner import Event, Report


class Screen:
    """Prints for people, or with `as_json` one document a line for other programs."""

    def __init__(self, as_json: bool) -> None:
        self._json = as_json
        # Lines go into files and other programs whole.
        self._console = Console(highlight=False, soft_wrap=True)

    def say(self, text: str) -> None:
        """Print a sentence; programs are spared it."""
        if not self._json:
            self._console.print(Text(text))

    def event(self, event: Event) -> None:
        """Print one event."""
        if self._json:
            print(json.dumps(asdict(event)), flush=True)
            return
        style = "bold red" if event.broken else "" if event.node else "dim"
        self._console.print(Text(f"{event.time:7.1f} s  {event.what:<11}{event.node:<5}{event.text}", style))

    def report(self, report: Report, again: str, folder: str) -> None:
        """Print how it ended, the command that does it `again`, and the `folder` of the logs if it is kept."""
        if self._json:
            print(json.dumps({**asdict(report), "again": again, "logs": folder}), flush=True)
            return
        table = Table(box=None, pad_edge=False, header_style="bold")
        for column in ("WORKLOAD", "RIGHT", "WRONG", "STUCK", "TASKS", "RUN AGAIN"):
            table.add_column(column, justify="left" if column == "WORKLOAD" else "right")
        for name, tally in report.workloads.items():
            style = "red" if tally.wrong or tally.stuck else ""
            figures = (tally.right, tally.wrong, tally.stuck, tally.tasks, tally.repeated)
            table.add_row(name, *map(str, figures), style=style)
        self._console.print()
        self._console.print(table)
        survived = f"{report.survived} of {report.struck} faults survived"
        self.say(f"\n{survived}, {report.moved} running tasks moved, {report.lost:.1f} s of work lost.")
        if report.broken:
            self._console.print(Text(f"\n{len(report.broken)} promises broken:", "bold red"))
            for line in report.broken:
                self.say(f"  {line}")
            self.say(f"\nLogs: {folder}")
        self.say(f"Again: {again}")
