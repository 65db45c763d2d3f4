"""The administrator's defaults and limits for sharing policies, from ``HOME/driver/policy.toml``."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.policy.parser import parse_admin_policy, read_policy_file
from computemesh.protocol.codec import to_builtins


class AdminPolicy:
    """The current contents of the policy file. ``record(kind, text)`` writes an event to the journal."""

    def __init__(self, file: Path, record: Callable[[str, str], object]) -> None:
        self._file, self._record = file, record
        self._text: str | None = None
        self._error = ""
        self.rules: dict[str, dict[str, Any]] = {}
        """The rules as JSON data, to be sent to agents."""

    def reload(self) -> None:
        """Apply the file if it has changed. An invalid file is reported once and ignored."""
        try:
            text = read_policy_file(self._file)
            if text == self._text:
                return
            rules = parse_admin_policy(text, str(self._file))
        except ConfigurationError as error:
            if str(error) != self._error:
                self._error = str(error)
                self._record("policy-rejected", f"Keeping the previous administrator policy: {error}")
            return
        first_load, self._text, self._error = self._text is None, text, ""
        # Convert TOML dates to strings.
        self.rules = to_builtins(rules) if any(rules.values()) else {}
        if not first_load or self.rules:
            self._record("admin-policy-updated", "The administrator policy was applied")
