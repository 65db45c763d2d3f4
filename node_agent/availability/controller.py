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
from computemesh.node_agent.availability.reasons import explanation
from computemesh.node_agent.availability.state_machine import Moment, Signs, Standing, decide, judged_anew
from computemesh.node_agent.monitor.network import Networks, allowed, look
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
BY_MESH = -1
"""Stands for the owner's number where they speak from elsewhere, by the driver."""
SURROUNDINGS_SECONDS = 10.0
"""How often it is looked for networks and a desktop."""


@dataclass(frozen=True, slots=True)
class Surface:
    """What the agent knows from its start."""

    folder: Path
    """The node's part of the home."""
    dedicated: bool
    desktop: Callable[[], bool]
    """Says whether somebody may sit before it: a desktop may start after the agent."""
    built_in: Mapping[str, Any] = field(default_factory=dict)
    """Values, by attribute of `Policy`, that this agent was started with; they count like the administrator's
    defaults, and under them."""


class Lending:
    """Decides whether the machine is lent. All methods are called in the agent's loop.

    `clock` gives monotonic seconds and the wall clock; `report` is called with what belongs into the journal.
    """

    def __init__(
        self,
        surface: Surface,
        clock: Callable[[], Moment],
        report: Callable[[str, str], None],
        networks: Callable[[], Networks] = look,
    ) -> None:
        self._surface, self._clock, self._report, self._look = surface, clock, report, networks
        self.file = surface.folder.parent / "policy.toml"
        self._good = surface.folder / "policy-good.toml"
        self._text: str | None = None
        self._owner: dict[str, Any] = {}
        self._rules = _kept_rules(surface.folder / "policy-rules.json")
        self.error = ""
        """What is wrong with the policy file; the last good policy counts meanwhile."""
        self.settings: dict[str, PolicySetting] = {}
        self.policy = Policy()
        self._pauses = _kept_pauses(surface.folder / "pause.json")
        self._networks, self._desktop, self._look_due = Networks(), True, float("-inf")
        self._sample = Sample(0.0)
        self._signs = Signs(self._sample)
        self.standing = Standing(since=clock().seconds)
        self._settle()
        self.read_file()

    @property
    def state(self) -> HarvestState:
        """How the machine stands."""
        return self.standing.state

    @property
    def terms(self) -> TaskAllowlist:
        """Which tasks the owner lets run; on a dedicated machine too."""
        policy = self.policy
        users, pools, executors = (
            None if names is None else tuple(sorted(names)) for names in (policy.users, policy.pools, policy.executors)
        )
        return TaskAllowlist(users, pools, None if executors == ALL_EXECUTORS else executors)

    # ------------------------------------------------------------ deciding

    def decide(self, sample: Sample, in_use: str, cleared: bool) -> HarvestState:
        """Decide from a new sample; `cleared` says that nothing of the mesh runs any more."""
        now = self._clock()
        self.read_file()
        if now.seconds >= self._look_due:
            self._look_due = now.seconds + SURROUNDINGS_SECONDS
            self._networks, self._desktop = self._look(), self._surface.desktop()
        if self.paused and self.paused_until is not None and now.wall >= self.paused_until:
            self.resume("the pause is over")
        self._sample = sample
        return self._decide(now, sample.input_age, in_use, cleared)

    def glance(self, input_age: float | None, in_use: str, cleared: bool) -> HarvestState:
        """Decide between two samples, from a fresh age of the last input."""
        return self._decide(self._clock(), input_age, in_use, cleared)

    def _decide(self, now: Moment, input_age: float | None, in_use: str, cleared: bool) -> HarvestState:
        self._signs = Signs(
            sample=self._sample,
            input_age=input_age,
            desktop=self._desktop,
            in_use=in_use,
            metered=self._networks.metered,
            network_allowed=allowed(self._networks, self.policy.networks, self._rules.get("sites", {})),
            paused=self.paused,
            dedicated=self._surface.dedicated,
            cleared=cleared,
        )
        self.standing = decide(self.policy, self._signs, self.standing, now)
        return self.standing.state

    def explain(self) -> str:
        """Return in one sentence why the machine is or is not lent, and when that changes."""
        return explanation(self.policy, self._signs, self.standing, self._clock(), self.paused_until)

    # ------------------------------------------------------------ the policy

    def read_file(self) -> None:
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
                    self._owner = _last_good(self._good)
                    self._settle()
            return
        if self._text is not None:
            logger.info("the policy file has changed")
            self._report("policy-changed", "The owner's policy has changed")
        self._text, self._owner, self.error = text, owner, ""
        write_private(self._good, text.encode())
        self._settle()

    def rules_are(self, rules: Mapping[str, Mapping[str, Any]]) -> None:
        """Take the administrator's defaults, ceilings and sites in; they are kept for when the driver is away."""
        try:
            for section in ("default", "ceiling"):
                parse_fields(rules.get(section, {}))
        except ConfigurationError as error:
            logger.warning("the driver's policy rules cannot be used here: %s", error)
            return
        if dict(rules) != self._rules:
            self._rules = {name: dict(values) for name, values in rules.items()}
            write_private(self._surface.folder / "policy-rules.json", json.dumps(self._rules, default=str).encode())
            self._settle()

    def _settle(self) -> None:
        default = {**self._surface.built_in, **parse_fields(self._rules.get("default", {}))}
        self.settings = resolve_settings(self._owner, default, parse_fields(self._rules.get("ceiling", {})))
        self.policy = build_policy(self.settings)
        self.standing = judged_anew(self.policy, self._sample, self.standing)

    def shown(self) -> dict[str, tuple[str, str]]:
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

    def pause(self, seconds: float | None, by: int | None = None) -> None:
        """Lend nothing from now on, for a while or until who said so says otherwise.

        `by` is the number of a person who uses a machine that the system's agent lends; None: the agent's own user.
        """
        until = None if seconds is None else self._clock().wall + dt.timedelta(seconds=seconds)
        self._keep_pauses({**self._pauses, by: until})
        told = f" until {until:%Y-%m-%d %H:%M} UTC" if until is not None else ""
        self._report("node-paused", f"Its owner has paused it{told}")

    def resume(self, why: str = "its owner said so", by: int | None = None) -> bool:
        """End the pause of `by`, or all of them; return whether there was one.

        Raises:
            ConfigurationError: only others than `by` have paused it.
        """
        if by == BY_MESH and self._pauses and by not in self._pauses:
            raise ConfigurationError("This machine was paused at itself: only `mesh resume` there ends that")
        if by is not None and self._pauses and by not in self._pauses:
            raise ConfigurationError("Somebody else has paused this machine; only they and `sudo mesh resume` end that")
        was = self.paused
        self._keep_pauses({} if by is None else {who: end for who, end in self._pauses.items() if who != by})
        if was and not self.paused:
            self._report("node-resumed", f"It may be lent again: {why}")
        return was

    def _keep_pauses(self, pauses: dict[int | None, dt.datetime | None]) -> None:
        """Have these count, also after a restart."""
        self._pauses, file = pauses, self._surface.folder / "pause.json"
        if pauses:
            kept = [{"by": by, "until": end.isoformat() if end is not None else None} for by, end in pauses.items()]
            write_private(file, json.dumps(kept).encode())
        else:
            file.unlink(missing_ok=True)


def _last_good(file: Path) -> dict[str, Any]:
    """Return the policy that counted before; without one nothing is lent: nobody knows what the owner allows."""
    if file.exists():
        try:
            return parse_policy(read_policy_file(file), str(file))
        except ConfigurationError as error:
            logger.warning("%s", error)
    return parse_fields({"calendar": "never"})


def _kept_rules(file: Path) -> dict[str, dict[str, Any]]:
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


def _kept_pauses(file: Path) -> dict[int | None, dt.datetime | None]:
    """Return until when each person has paused the machine; None: until they say otherwise."""
    try:
        kept = json.loads(file.read_text("utf-8"))
        return {
            each.get("by"): dt.datetime.fromisoformat(each["until"]) if each["until"] else None
            # An older agent kept one alone.
            for each in (kept if isinstance(kept, list) else [kept])
        }
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        # Somebody has paused it, and nobody knows for how long: the owner comes first.
        return {None: None}


def clock() -> Moment:
    """Return this moment."""
    import time

    return Moment(time.monotonic(), dt.datetime.now(dt.UTC))
