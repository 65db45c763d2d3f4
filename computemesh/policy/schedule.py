"""Calendars of weekly time windows and dates, used by owner policies and pool rules.

Examples of windows::

    weekdays 18:00-08:00        every working day, until the next morning
    sat,sun                     all day
    mon-thu 20:00-23:00
    daily 22:00-06:00
    holidays                    the calendar's holidays, all day
    2026-12-24..2027-01-01      an inclusive date range
    always
    never

A holiday counts as a weekend, not as a weekday. Times are wall-clock times in the calendar's time zone. If daylight
saving time repeats or skips a time, the shorter window applies, which favors the owner.
"""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from zoneinfo import ZoneInfo

from computemesh.exceptions import ConfigurationError

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
WEEKDAYS, WEEKENDS, DAILY, HOLIDAYS = "weekdays", "weekends", "daily", "holidays"
ALWAYS, NEVER = "always", "never"
LOOKAHEAD_DAYS = 400  # Over a year, so that a search reaches the next annual holiday.
MINUTES_PER_DAY = 24 * 60
SYNTAX_HINT = "Examples: 'weekdays 18:00-08:00', 'sat,sun', 'daily 22:00-06:00', '2026-12-24..2027-01-01', 'always'."

_TIME_RANGE = re.compile(r"(\d{1,2}):(\d{2})-(\d{1,2}):(\d{2})")
_DATE_RANGE = re.compile(r"(\d{4}-\d{2}-\d{2})(?:\.\.(\d{4}-\d{2}-\d{2}))?")


@dataclass(frozen=True, slots=True)
class CalendarWindow:
    """A time range on a set of days."""

    text: str
    """Source text, for display."""
    days: frozenset[int] = frozenset()
    """Days of the week. Monday is 0."""
    holidays: bool = False
    """Whether the window also applies on every holiday."""
    skip_holidays: bool = False
    first: dt.date | None = None
    last: dt.date | None = None
    """Inclusive date range. If set, it replaces `days`."""
    start: int = 0
    end: int = MINUTES_PER_DAY
    """Minutes since midnight. If `end` is not after `start`, the window ends on the next day."""

    def starts_on(self, day: dt.date, holiday: bool) -> bool:
        """Return whether the window opens on `day`."""
        if self.first is not None and self.last is not None:
            return self.first <= day <= self.last
        if holiday and self.skip_holidays:
            return False
        return (holiday and self.holidays) or day.weekday() in self.days


@dataclass(frozen=True, slots=True)
class Calendar:
    """A union of time windows. A calendar without windows is always open, unless `closed` is set."""

    windows: tuple[CalendarWindow, ...] = ()
    holidays: frozenset[dt.date] = frozenset()
    zone: str = ""
    """IANA time zone such as ``Europe/Berlin``, or empty for local time."""
    closed: bool = False
    constraints: tuple[Calendar, ...] = ()
    """Other calendars that must also be open."""

    @property
    def is_always_open(self) -> bool:
        """Whether the calendar has no restrictions."""
        return not self.windows and not self.closed and all(other.is_always_open for other in self.constraints)

    def is_open(self, now: dt.datetime) -> bool:
        """Return whether the calendar is open at `now`, which must be timezone-aware."""
        return self._in_window(now) and all(other.is_open(now) for other in self.constraints)

    def next_change(self, now: dt.datetime) -> dt.datetime | None:
        """Return when the calendar next opens or closes, or None if not within `LOOKAHEAD_DAYS`."""
        state, moment = self.is_open(now), now
        horizon = now + dt.timedelta(days=LOOKAHEAD_DAYS)
        while True:
            changes = [
                change
                for calendar in (self, *self.constraints)
                if (change := calendar._next_window_change(moment)) is not None
            ]
            if not changes or min(changes) > horizon:
                return None
            moment = min(changes)
            if self.is_open(moment) is not state:
                return moment

    def intersect(self, other: Calendar) -> Calendar:
        """Return a calendar that is open only while this one and `other` are both open."""
        if other.is_always_open or other == self:
            return self
        if self.is_always_open:
            return other
        return Calendar(self.windows, self.holidays, self.zone, self.closed, (*self.constraints, other))

    @property
    def text(self) -> str:
        """Source text, for display."""
        windows = NEVER if self.closed else ", ".join(window.text for window in self.windows) or ALWAYS
        return " and ".join([windows, *(other.text for other in self.constraints)])

    def _in_window(self, now: dt.datetime) -> bool:
        if self.closed or not self.windows:
            return not self.closed
        return any(start <= now < end for start, end in self._intervals(now, days_ahead=1))

    def _next_window_change(self, now: dt.datetime) -> dt.datetime | None:
        """Return the next window boundary that no other window covers, ignoring `constraints`."""
        if self.closed or not self.windows:
            return None
        state = self._in_window(now)
        for days_ahead in (8, LOOKAHEAD_DAYS):  # Most calendars change within a week, so try a short search first.
            for edge in sorted({edge for pair in self._intervals(now, days_ahead) for edge in pair if edge > now}):
                if self._in_window(edge) is not state:
                    return edge
        return None

    def _intervals(self, now: dt.datetime, days_ahead: int) -> Iterator[tuple[dt.datetime, dt.datetime]]:
        zone = _get_timezone(self.zone)
        # Local times cannot be cached, because a laptop can change its time zone.
        to_utc = _to_utc_cached if zone is not None else _to_utc
        today = now.astimezone(zone).date()
        for offset in range(-1, days_ahead + 1):  # Yesterday's window may extend past midnight.
            day = today + dt.timedelta(days=offset)
            for window in self.windows:
                if window.starts_on(day, day in self.holidays):
                    last = day if window.end > window.start else day + dt.timedelta(days=1)
                    # If a time is ambiguous, start late and end early.
                    yield max(to_utc(day, window.start, zone)), min(to_utc(last, window.end, zone))


def _to_utc(day: dt.date, minute: int, zone: dt.tzinfo | None) -> list[dt.datetime]:
    """Return both UTC interpretations of a wall-clock time. They differ only at a daylight saving transition."""
    days, minute = divmod(minute, MINUTES_PER_DAY)
    naive = dt.datetime.combine(day + dt.timedelta(days=days), dt.time(minute // 60, minute % 60))
    folds = [naive.replace(fold=fold) for fold in (0, 1)]
    local = [moment.replace(tzinfo=zone) if zone is not None else moment.astimezone() for moment in folds]
    return [moment.astimezone(dt.UTC) for moment in local]


_to_utc_cached = lru_cache(maxsize=1024)(_to_utc)


def _get_timezone(name: str) -> dt.tzinfo | None:
    return ZoneInfo(name) if name else None


def parse_calendar(texts: str | Sequence[str], holidays: Iterable[dt.date | str] = (), zone: str = "") -> Calendar:
    """Parse one or more windows. Raise `ConfigurationError` for an invalid window, date or time zone."""
    lines = [texts] if isinstance(texts, str) else list(texts)
    validate_timezone(zone)
    dates = frozenset(_parse_date(day) if isinstance(day, str) else day for day in holidays)
    windows = [_parse_window(str(line)) for line in lines if str(line).strip().lower() != ALWAYS]
    if any(str(line).strip().lower() == ALWAYS for line in lines) or not lines:
        return Calendar(zone=zone)
    open_windows = tuple(window for window in windows if window is not None)
    return Calendar(open_windows, dates, zone, closed=not open_windows)


def validate_timezone(name: str) -> None:
    """Raise `ConfigurationError` unless `name` is empty or a known time zone."""
    try:
        _get_timezone(name)
    except (KeyError, ValueError, OSError):
        raise ConfigurationError(f"Unknown time zone {name!r}. Use an IANA name such as Europe/Berlin.") from None


def _parse_window(text: str) -> CalendarWindow | None:
    """Parse one window. Return None for ``never``."""
    words = text.strip().lower().split()
    if words == [NEVER]:
        return None
    if not words or len(words) > 2:
        raise ConfigurationError(f"Invalid calendar {text!r}. {SYNTAX_HINT}")
    start, end = _parse_time_range(words[1], text) if len(words) == 2 else (0, MINUTES_PER_DAY)
    dates = _DATE_RANGE.fullmatch(words[0])
    if dates:
        first = _parse_date(dates[1])
        last = _parse_date(dates[2]) if dates[2] else first
        if last < first:
            raise ConfigurationError(f"The date range {text!r} ends before it begins. Put the earlier date first.")
        return CalendarWindow(text.strip(), first=first, last=last, start=start, end=end)
    if words[0] == HOLIDAYS:
        return CalendarWindow(text.strip(), holidays=True, start=start, end=end)
    days: set[int] = set()
    for part in words[0].split(","):
        days |= _parse_days(part, text)
    return CalendarWindow(
        text.strip(),
        frozenset(days),
        holidays=words[0] in (WEEKENDS, DAILY),
        skip_holidays=words[0] == WEEKDAYS,
        start=start,
        end=end,
    )


def _parse_days(part: str, text: str) -> set[int]:
    groups = {WEEKDAYS: set(range(5)), WEEKENDS: {5, 6}, DAILY: set(range(7))}
    if part in groups:
        return groups[part]
    first, _, last = part.partition("-")
    try:
        begin, end = (DAYS.index(day[:3]) for day in (first, last or first))
    except ValueError:
        raise ConfigurationError(f"Invalid calendar {text!r}: unknown day {part!r}. {SYNTAX_HINT}") from None
    return {(begin + offset) % 7 for offset in range((end - begin) % 7 + 1)}  # A range such as fri-mon wraps around.


def _parse_time_range(word: str, text: str) -> tuple[int, int]:
    match = _TIME_RANGE.fullmatch(word)
    if match:
        hours = int(match[1]), int(match[3])
        minutes = int(match[2]), int(match[4])
        start, end = (60 * hour + minute for hour, minute in zip(hours, minutes, strict=True))
        if start < MINUTES_PER_DAY and end <= MINUTES_PER_DAY and max(minutes) < 60 and start != end:
            return start, end or MINUTES_PER_DAY
    raise ConfigurationError(f"Invalid calendar {text!r}: {word!r} is not a time range. {SYNTAX_HINT}")


def _parse_date(text: str) -> dt.date:
    try:
        return dt.date.fromisoformat(text)
    except ValueError:
        raise ConfigurationError(f"Invalid date {text!r}. Use the format YYYY-MM-DD.") from None
