"""Runs the availability state machine and manages its inputs: policy file, administrator's rules and pauses."""

from __future__ import annotations

import datetime as dt
import json
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.models.node import HarvestState, Sample, TaskAllowlist
from computemesh.node_agent.availability.reasons import explain_status
from computemesh.node_agent.availability.state_machine import (
    AvailabilityStatus,
    Observation,
    Timestamp,
    apply_policy_change,
    decide,
)
from computemesh.node_agent.monitor.network import NetworkState, is_network_allowed, read_network_state
from computemesh.policy.model import (
    Policy,
    PolicySetting,
    build_policy,
    format_settings,
    parse_fields,
    resolve_settings,
)
from computemesh.policy.parser import parse_policy, read_policy_file
from computemesh.security.credentials import write_private

logger = logging.getLogger(__name__)

ALL_EXECUTORS = ("process", "thread")
REMOTE_UID = -1
"""Placeholder user ID for pauses that are requested through the driver."""
PROBE_INTERVAL = 10.0
"""Seconds between checks of the network state and for a desktop session."""


@dataclass(frozen=True, slots=True)
class AvailabilityConfig:
    """Settings that are fixed when the agent starts."""

    directory: Path
    """The node's state directory."""
    dedicated: bool  # Whether the machine has no interactive owner to yield to.
    desktop: Callable[[], bool]
    """Returns whether a desktop session exists. One may start after the agent."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """`Policy` attributes from the agent's options. The administrator's defaults override them."""
    sandboxed: bool = True
    """See `Observation.sandboxed`."""


class AvailabilityController:
    """Decides whether this node is available for tasks. Not thread-safe.

    `report` receives the kind and text of each event for the driver's journal.
    `computemesh.policy.model` explains how the administrator's defaults and ceilings combine with the owner's policy.
    """

    def __init__(
        self,
        config: AvailabilityConfig,
        clock: Callable[[], Timestamp],
        # Takes an event's kind and text.
        report: Callable[[str, str], None],
        networks: Callable[[], NetworkState] = read_network_state,
    ) -> None:
        self._config, self._clock, self._report, self._read_networks = config, clock, report, networks
        self.file = config.directory.parent / "policy.toml"
        self._last_valid_file = config.directory / "policy-good.toml"
        self._text: str | None = None
        self._owner_settings: dict[str, Any] = {}
        self._rules = _load_rules(config.directory / "policy-rules.json")
        self.error = ""
        """The error in the policy file, if any. The last valid policy applies until it is fixed."""
        self.settings: dict[str, PolicySetting] = {}
        self.policy = Policy()
        self._pauses = _load_pauses(config.directory / "pause.json")
        self._networks, self._desktop, self._next_probe = NetworkState(), True, float("-inf")
        self._sample = Sample(0.0)
        self._observation = Observation(self._sample)
        self.status = AvailabilityStatus(since=clock().seconds)
        self._rebuild_policy()
        self.reload_policy()

    @property
    def state(self) -> HarvestState:
        """The current state. `state_machine` describes the states."""
        return self.status.state

    @property
    def task_allowlist(self) -> TaskAllowlist:
        """The tasks that the policy permits. This also applies to dedicated nodes."""
        policy = self.policy
        users, pools, executors = (
            None if names is None else tuple(sorted(names)) for names in (policy.users, policy.pools, policy.executors)
        )
        return TaskAllowlist(users, pools, None if executors == ALL_EXECUTORS else executors)

    def decide(self, sample: Sample, activity: str, evicted: bool) -> HarvestState:
        """Update the state from a new sample. See `Observation` for `activity` and `evicted`."""
        now = self._clock()
        self.reload_policy()
        if now.seconds >= self._next_probe:
            self._next_probe = now.seconds + PROBE_INTERVAL
            self._networks, self._desktop = self._read_networks(), self._config.desktop()
        if self.paused and self.paused_until is not None and now.wall >= self.paused_until:
            self.resume("the pause expired")
        self._sample = sample
        return self._decide(now, sample.input_age, activity, evicted)

    def handle_input(self, input_age: float | None, activity: str, evicted: bool) -> HarvestState:
        """Update the state between two samples, using a newer input age."""
        return self._decide(self._clock(), input_age, activity, evicted)

    def _decide(self, now: Timestamp, input_age: float | None, activity: str, evicted: bool) -> HarvestState:
        self._observation = Observation(
            sample=self._sample,
            input_age=input_age,
            desktop=self._desktop,
            activity=activity,
            metered=self._networks.metered,
            network_allowed=is_network_allowed(self._networks, self.policy.networks, self._rules.get("sites", {})),
            paused=self.paused,
            dedicated=self._config.dedicated,
            evicted=evicted,
            sandboxed=self._config.sandboxed,
        )
        self.status = decide(self.policy, self._observation, self.status, now)
        return self.status.state

    def explain(self) -> str:
        """Describe why the node is available or unavailable, and when that changes."""
        return explain_status(self.policy, self._observation, self.status, self._clock(), self.paused_until)

    def reload_policy(self) -> None:
        """Apply the policy file if it has changed. An invalid file is reported once and ignored."""
        try:
            text = read_policy_file(self.file)
            if text == self._text:
                self.error = ""
                return
            owner = parse_policy(text, str(self.file))
        except ConfigurationError as error:
            if str(error) != self.error:
                self.error = str(error)
                logger.warning("Keeping the last valid policy: %s", error)
                self._report("policy-rejected", f"The owner's policy is invalid: {error}")
                if self._text is None:
                    self._owner_settings = _load_last_valid_policy(self._last_valid_file)
                    self._rebuild_policy()
            return
        if self._text is not None:
            logger.info("Reloaded the policy file")
            self._report("policy-changed", "The owner's policy has changed")
        self._text, self._owner_settings, self.error = text, owner, ""
        write_private(self._last_valid_file, text.encode())
        self._rebuild_policy()

    def set_admin_rules(self, rules: Mapping[str, Mapping[str, Any]]) -> None:
        """Apply the administrator's defaults, ceilings and sites. Save them for restarts without the driver."""
        try:
            for section in ("default", "ceiling"):
                parse_fields(rules.get(section, {}))
        except ConfigurationError as error:
            logger.warning("Ignoring invalid policy rules from the driver: %s", error)
            return
        if dict(rules) != self._rules:
            self._rules = {name: dict(values) for name, values in rules.items()}
            write_private(self._config.directory / "policy-rules.json", json.dumps(self._rules, default=str).encode())
            self._rebuild_policy()

    def _rebuild_policy(self) -> None:
        default = {**self._config.defaults, **parse_fields(self._rules.get("default", {}))}
        self.settings = resolve_settings(self._owner_settings, default, parse_fields(self._rules.get("ceiling", {})))
        self.policy = build_policy(self.settings)
        self.status = apply_policy_change(self.policy, self._sample, self.status)

    def describe_settings(self) -> dict[str, tuple[str, str]]:
        """Return the formatted value and the source of each policy field."""
        return {name: (line.value, line.source) for name, line in format_settings(self.settings).items()}

    @property
    def paused(self) -> bool:
        """Whether any user has paused sharing."""
        return bool(self._pauses)

    @property
    def paused_until(self) -> dt.datetime | None:
        """When the last pause expires, or None if there is no pause or an indefinite one."""
        ends = [end for end in self._pauses.values() if end is not None]
        return max(ends) if ends and len(ends) == len(self._pauses) else None

    def pause(self, seconds: float | None, uid: int | None = None) -> None:
        """Pause sharing for `seconds`, or indefinitely if None.

        Each user of a system-wide agent has a separate pause. A `uid` of None stands for the agent's own user.
        """
        until = None if seconds is None else self._clock().wall + dt.timedelta(seconds=seconds)
        self._save_pauses({**self._pauses, uid: until})
        suffix = f" until {until:%Y-%m-%d %H:%M} UTC" if until is not None else ""
        self._report("node-paused", f"The owner paused sharing{suffix}")

    def resume(self, reason: str = "requested by the owner", uid: int | None = None) -> bool:
        """End the pause of `uid`, or all pauses if None. Return whether the node was paused.

        Raises
        ------
        ConfigurationError
            If only other users have paused the node.
        """
        if uid == REMOTE_UID and self._pauses and uid not in self._pauses:
            raise ConfigurationError("This node was paused locally. Run `mesh resume` on the node itself.")
        if uid is not None and self._pauses and uid not in self._pauses:
            raise ConfigurationError(
                "Another user has paused this node. Ask them to resume, or run `sudo mesh resume`."
            )
        was_paused = self.paused
        self._save_pauses({} if uid is None else {user: end for user, end in self._pauses.items() if user != uid})
        if was_paused and not self.paused:
            self._report("node-resumed", f"Sharing resumed: {reason}")
        return was_paused

    def _save_pauses(self, pauses: dict[int | None, dt.datetime | None]) -> None:
        self._pauses, file = pauses, self._config.directory / "pause.json"
        if pauses:
            records = [
                {"by": uid, "until": end.isoformat() if end is not None else None} for uid, end in pauses.items()
            ]
            write_private(file, json.dumps(records).encode())
        else:
            file.unlink(missing_ok=True)


def _load_last_valid_policy(file: Path) -> dict[str, Any]:
    """Load the last valid policy. Without one, disable sharing, because the owner's intent is unknown."""
    if file.exists():
        try:
            return parse_policy(read_policy_file(file), str(file))
        except ConfigurationError as error:
            logger.warning("%s", error)
    return parse_fields({"calendar": "never"})


def _load_rules(file: Path) -> dict[str, dict[str, Any]]:
    try:
        rules: dict[str, dict[str, Any]] = json.loads(file.read_text("utf-8"))
        for section in ("default", "ceiling"):
            parse_fields(rules.get(section, {}))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError, ConfigurationError) as error:
        # The driver sends the rules again on the next connection.
        logger.warning("Ignoring the invalid file %s: %s", file, error)
        return {}
    return rules


def _load_pauses(file: Path) -> dict[int | None, dt.datetime | None]:
    """Return the end of each user's pause, or None for an indefinite pause."""
    try:
        records = json.loads(file.read_text("utf-8"))
        return {
            record.get("by"): dt.datetime.fromisoformat(record["until"]) if record["until"] else None
            # Older agents stored a single record.
            for record in (records if isinstance(records, list) else [records])
        }
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        logger.debug("Cannot read %s. Assuming an indefinite pause.", file, exc_info=True)
        return {None: None}


def current_time() -> Timestamp:
    """Read the monotonic clock and the wall clock."""
    return Timestamp(time.monotonic(), dt.datetime.now(dt.UTC))
