"""The administrator's defaults and limits for sharing policies, from ``HOME/driver/policy.toml``."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import ConfigurationError
from computemesh.policy.parser import parse_admin_policy, read_policy_file
from computemesh.protocol.codec import to_builtins
from computemesh.security.credentials import write_private
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)


class AdminPolicy:
    """The administrator's policy. The journal holds it, and `file` is the leader's copy for editing.

    The file ``policy.sequence`` names the journal record that the copy is based on. A new leader replaces its copy if
    the journal has a later one, so a missing or outdated file does not change the policy.
    """

    def __init__(self, file: Path, events: EventLog) -> None:
        self._file, self._sequence_file, self._events = file, file.with_suffix(".sequence"), events
        self._sequence = 0
        with log_and_suppress(OSError, ValueError):
            self._sequence = int(self._sequence_file.read_text("ascii"))
        self._text: str | None = None
        self._error = ""
        self.rules: dict[str, dict[str, Any]] = {}
        """The rules as JSON data, to be sent to agents."""

    def reload(self) -> None:
        """Apply the file if it has changed. An invalid file is reported once and ignored."""
        state = self._events.state
        try:
            if self._text is None:
                self._text, self.rules = state.admin_policy, self._parse(state.admin_policy)
            if state.admin_policy_sequence > self._sequence:
                self._replace_file(state.admin_policy)
            if (text := read_policy_file(self._file)) != self._text:
                rules = self._parse(text)
                self._events.record("admin-policy-updated", "The administrator policy was applied", policy=text)
                self._text, self.rules = text, rules
            if state.admin_policy_sequence != self._sequence:
                self._sequence = state.admin_policy_sequence
                write_private(self._sequence_file, b"%d\n" % self._sequence)
        except (ConfigurationError, OSError) as error:
            if str(error) != self._error:
                self._error = str(error)
                self._events.record("policy-rejected", f"Keeping the previous administrator policy: {error}")
        else:
            self._error = ""

    def _parse(self, text: str) -> dict[str, dict[str, Any]]:
        rules = parse_admin_policy(text, str(self._file))
        return to_builtins(rules) if any(rules.values()) else {}  # This converts TOML dates to strings.

    def _replace_file(self, text: str) -> None:
        if (old := read_policy_file(self._file)) == text:
            return
        if old:
            write_private(backup := self._file.with_suffix(".toml.old"), old.encode())
            logger.warning("Another driver changed the policy. The outdated %s is now %s.", self._file, backup)
        write_private(self._file, text.encode())
