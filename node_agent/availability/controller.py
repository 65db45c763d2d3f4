"""Keeps what the decision needs: the owner's policy file, the driver's rules, a pause, and how the machine stands."""

from __future__ import annotations

import datetime as dt
import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.models.node import HarvestState, Sample, TaskAllowlist
from computemesh.node_agent.availability.reasons import explain_status
from computemesh.node_agent.availability.state_machine import Timestamp, Observation, AvailabilityStatus, decide, apply_policy_change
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

logger = logging.getLogger("computemesh.node_agent")

ALL_EXECUTORS = ("process", "thread")
REMOTE_UID = -1
"""Stands for the owner's number where they speak from elsewhere, by the driver."""
PROBE_INTERVAL = 10.0
"""How often it is looked for networks and a desktop."""


@dataclass(frozen=True, slots=True)
class AvailabilityConfig:
    """What the agent knows from its start."""

    directory: Path
    """The node's part of the home."""
    dedicated: bool
    desktop: Callable[[], bool]
    """Says whether somebody may sit before it: a desktop may start after the agent."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """Values, by attribute of `Policy`, that this agent was started with; they count like the administrator's
    defaults, and under them."""


class AvailabilityController:
    """Decides whether the machine is lent. All methods are called in the agent's loop.

    `clock` gives monotonic seconds and the wall clock; `report` is called with what belongs into the journal.
    """

    def __init__(
        self,
        config: AvailabilityConfig,
        clock: Callable[[], Timestamp],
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
        """What is wrong with the policy file; the last good policy counts meanwhile."""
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
        """How the machine stands."""
        return self.status.state

    @property
    def task_allowlist(self) -> TaskAllowlist:
        """Which tasks the owner lets run; on a dedicated machine too."""
        policy = self.policy
        users, pools, executors = (
            None if names is None else tuple(sorted(names)) for names in (policy.users, policy.pools, policy.executors)
        )
        return TaskAllowlist(users, pools, None if executors == ALL_EXECUTORS else executors)

    # ------------------------------------------------------------ deciding

    def decide(self, sample: Sample, activity: str, evicted: bool) -> HarvestState:
        """Decide from a new sample; `cleared` says that nothing of the mesh runs any more."""
        now = self._clock()
        self.reload_policy()
        if now.seconds >= self._next_probe:
            self._next_probe = now.seconds + PROBE_INTERVAL
            self._networks, self._desktop = self._read_networks(), self._config.desktop()
        if self.paused and self.paused_until is not None and now.wall >= self.paused_until:
            self.resume("the pause is over")
        self._sample = sample
        return self._decide(now, sample.input_age, activity, evicted)

    def handle_input(self, input_age: float | None, activity: str, evicted: bool) -> HarvestState:
        """Decide between two samples, from a fresh age of the last input."""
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
        )
        self.status = decide(self.policy, self._observation, self.status, now)
        return self.status.state

    def explain(self) -> str:
        """Return in one sentence why the machine is or is not lent, and when that changes."""
        return explain_status(self.policy, self._observation, self.status, self._clock(), self.paused_until)

    # ------------------------------------------------------------ the policy

    def reload_policy(self) -> None:
        """Let a changed policy file count; a bad one is said once, and changes nothing."""
        try:
            text = read_policy_file(self.file)
            if text == self._text:
                self.error = ""
                return
            owner = parse_policy(text, str(self.file))
        except ConfigurationError as error:
            if str(error) != self.error:
                self.error = str(error)
                logger.warning("%s; the last good policy counts", error)
                self._report("policy-rejected", f"The owner's policy cannot be used: {error}")
                if self._text is None:
                    self._owner_settings = _load_last_valid_policy(self._last_valid_file)
                    self._rebuild_policy()
            return
        if self._text is not None:
            logger.info("the policy file has changed")
            self._report("policy-changed", "The owner's policy has changed")
        self._text, self._owner_settings, self.error = text, owner, ""
        write_private(self._last_valid_file, text.encode())
        self._rebuild_policy()

    def set_admin_rules(self, rules: Mapping[str, Mapping[str, Any]]) -> None:
        """Take the administrator's defaults, ceilings and sites in; they are kept for when the driver is away."""
        try:
            for section in ("default", "ceiling"):
                parse_fields(rules.get(section, {}))
        except ConfigurationError as error:
            logger.warning("the driver's policy rules cannot be used here: %s", error)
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
        """Return each field's value and its source in words."""
        return {name: (line.value, line.source) for name, line in format_settings(self.settings).items()}

    # ------------------------------------------------------------ the owner's word

    @property
    def paused(self) -> bool:
        """Whether anybody has paused it."""
        return bool(self._pauses)

    @property
    def paused_until(self) -> dt.datetime | None:
        """When the last pause ends; None: not by itself."""
        ends = [end for end in self._pauses.values() if end is not None]
        return max(ends) if ends and len(ends) == len(self._pauses) else None

    def pause(self, seconds: float | None, uid: int | None = None) -> None:
        """Lend nothing from now on, for a while or until who said so says otherwise.

        `by` is the number of a person who uses a machine that the system's agent lends; None: the agent's own user.
        """
        until = None if seconds is None else self._clock().wall + dt.timedelta(seconds=seconds)
        self._save_pauses({**self._pauses, uid: until})
        suffix = f" until {until:%Y-%m-%d %H:%M} UTC" if until is not None else ""
        self._report("node-paused", f"Its owner has paused it{suffix}")

    def resume(self, reason: str = "its owner said so", uid: int | None = None) -> bool:
        """End the pause of `by`, or all of them; return whether there was one.

        Raises:
            ConfigurationError: only others than `by` have paused it.
        """
        if uid == REMOTE_UID and self._pauses and uid not in self._pauses:
            raise ConfigurationError("This machine was paused at itself: only `mesh resume` there ends that")
        if uid is not None and self._pauses and uid not in self._pauses:
            raise ConfigurationError("Somebody else has paused this machine; only they and `sudo mesh resume` end that")
        was_paused = self.paused
        self._save_pauses({} if uid is None else {user: end for user, end in self._pauses.items() if user != uid})
        if was_paused and not self.paused:
            self._report("node-resumed", f"It may be lent again: {reason}")
        return was_paused

    def _save_pauses(self, pauses: dict[int | None, dt.datetime | None]) -> None:
        """Have these count, also after a restart."""
        self._pauses, file = pauses, self._config.directory / "pause.json"
        if pauses:
            records = [{"by": uid, "until": end.isoformat() if end is not None else None} for uid, end in pauses.items()]
            write_private(file, json.dumps(records).encode())
        else:
            file.unlink(missing_ok=True)


def _load_last_valid_policy(file: Path) -> dict[str, Any]:
    """Return the policy that counted before; without one nothing is lent: nobody knows what the owner allows."""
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
        # The driver tells them anew; until then what is built in and the owner's own counts.
        logger.warning("%s cannot be used: %s", file, error)
        return {}
    return rules


def _load_pauses(file: Path) -> dict[int | None, dt.datetime | None]:
    """Return until when each person has paused the machine; None: until they say otherwise."""
    try:
        records = json.loads(file.read_text("utf-8"))
        return {
            record.get("by"): dt.datetime.fromisoformat(record["until"]) if record["until"] else None
            # An older agent kept one alone.
            for record in (records if isinstance(records, list) else [records])
        }
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        # Somebody has paused it, and nobody knows for how long: the owner comes first.
        return {None: None}


def current_time() -> Timestamp:
    """Return this moment."""
    import time

    return Timestamp(time.monotonic(), dt.datetime.now(dt.UTC))
