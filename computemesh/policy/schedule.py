"""When a machine is lent, or a pool has members: windows of the week and single dates, in the words people use.

    weekdays 18:00-08:00        every working day, until the next morning
    sat,sun                     all day
    mon-thu 20:00-23:00
    daily 22:00-06:00
    holidays                    the dates that the owner lists as such, all day
    2026-12-24..2027-01-01      these dates
    always, never

A holiday is no weekday and counts as a weekend. Times are the wall clock's of the calendar's zone. Where a clock change
makes a time come twice or not at all, a window begins at the later reading and ends at the earlier: owner first.
"""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from zoneinfo import ZoneInfo

from computemesh.exceptions import ConfigurationError

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
WEEKDAYS, WEEKENDS, DAILY, HOLIDAYS = "weekdays", "weekends", "daily", "holidays"
ALWAYS, NEVER = "always", "never"
LOOKAHEAD_DAYS = 400
"""Days in which the next change is looked for."""
MINUTES_PER_DAY = 24 * 60
SYNTAX_HINT = "write it as 'weekdays 18:00-08:00', 'sat,sun', 'daily 22:00-06:00', '2026-12-24..2027-01-01' or 'always'"

_TIME_RANGE = re.compile(r"(\d{1,2}):(\d{2})-(\d{1,2}):(\d{2})")
_DATE_RANGE = re.compile(r"(\d{4}-\d{2}-\d{2})(?:\.\.(\d{4}-\d{2}-\d{2}))?")


@dataclass(frozen=True, slots=True)
class CalendarWindow:
    """One line of a calendar: on which days, from and until which minute of the day."""

    text: str
    """As it was written."""
    days: frozenset[int] = frozenset()
    """0 is Monday; these days of each week."""
    holidays: bool = False
    """Holidays too, whatever day of the week they are."""
    skip_holidays: bool = False
    """Not on holidays."""
    first: dt.date | None = None
    last: dt.date | None = None
    """Instead of days of the week: these dates."""
    start: int = 0
    end: int = MINUTES_PER_DAY
    """Not after `start`: until that time of the next day."""

    def starts_on(self, day: dt.date, holiday: bool) -> bool:
        """Return whether the window begins on `day`."""
        if self.first is not None and self.last is not None:
            return self.first <= day <= self.last
        if holiday and self.skip_holidays:
            return False
        return (holiday and self.holidays) or day.weekday() in self.days


@dataclass(frozen=True, slots=True)
class Calendar:
    """Windows of which any may be open. Without one it is open always."""

    windows: tuple[CalendarWindow, ...] = ()
    holidays: frozenset[dt.date] = frozenset()
    zone: str = ""
    """Name such as ``Europe/Berlin``; empty: the machine's own."""
    closed: bool = False
    """Never open."""
    constraints: tuple[Calendar, ...] = field(default=())
    """Others that must be open too."""

    @property
    def is_always_open(self) -> bool:
        """Whether it is open at any time."""
        return not self.windows and not self.closed and all(other.is_always_open for other in self.constraints)

    def is_open(self, now: dt.datetime) -> bool:
        """Return whether it is open at `now`, which must know its zone."""
        return self._in_window(now) and all(other.is_open(now) for other in self.constraints)

    def next_change(self, now: dt.datetime) -> dt.datetime | None:
        """Return when that is next otherwise; None when not within `AHEAD` days."""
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
        """Return a calendar that is open when both are."""
        if other.is_always_open or other == self:
            return self
        if self.is_always_open:
            return other
        return Calendar(self.windows, self.holidays, self.zone, self.closed, (*self.constraints, other))

    @property
    def text(self) -> str:
        """The calendar as it was written."""
        own = NEVER if self.closed else ", ".join(window.text for window in self.windows) or ALWAYS
        return " and ".join([own, *(other.text for other in self.constraints)])

    # ------------------------------------------------------------ its own windows

    def _in_window(self, now: dt.datetime) -> bool:
        if self.closed or not self.windows:
            return not self.closed
        return any(start <= now < end for start, end in self._intervals(now, 1))

    def _next_window_change(self, now: dt.datetime) -> dt.datetime | None:
        """Return the next beginning or end of a window that is really one."""
        if self.closed or not self.windows:
            return None
        state, moment = self._in_window(now), now
        for days_ahead in (8, LOOKAHEAD_DAYS):
            edges = sorted({edge for pair in self._intervals(now, days_ahead) for edge in pair if edge > moment})
            for edge in edges:
                if self._in_window(edge) is not state:
                    return edge
        return None

    def _intervals(self, now: dt.datetime, days_ahead: int) -> Iterator[tuple[dt.datetime, dt.datetime]]:
        zone = _get_timezone(self.zone)
        # The machine's own zone changes when it travels, a named one never.
        to_utc = _to_utc_cached if zone is not None else _to_utc
        today = now.astimezone(zone).date()
        for offset in range(-1, days_ahead + 1):
            day = today + dt.timedelta(days=offset)
            for window in self.windows:
                if window.starts_on(day, day in self.holidays):
                    last = day if window.end > window.start else day + dt.timedelta(days=1)
                    # A time that comes twice, or not at all at a clock change, is read against the lending.
                    yield max(to_utc(day, window.start, zone)), min(to_utc(last, window.end, zone))


def _to_utc(day: dt.date, minute: int, zone: dt.tzinfo | None) -> list[dt.datetime]:
    """Return both readings of a wall clock's time; they differ only around a clock change."""
    days, minute = divmod(minute, MINUTES_PER_DAY)
    naive = dt.datetime.combine(day + dt.timedelta(days=days), dt.time(minute // 60, minute % 60))
    folds = [naive.replace(fold=fold) for fold in (0, 1)]
    local = [moment.replace(tzinfo=zone) if zone is not None else moment.astimezone() for moment in folds]
    return [moment.astimezone(dt.UTC) for moment in local]


_to_utc_cached = lru_cache(maxsize=1024)(_to_utc)


def _get_timezone(name: str) -> dt.tzinfo | None:
    return ZoneInfo(name) if name else None


def parse_calendar(texts: str | Sequence[str], holidays: Iterable[dt.date | str] = (), zone: str = "") -> Calendar:
    """Read a calendar of one or several windows.

    Raises:
        ConfigurationError: a window, date or zone cannot be read; names it.
    """
    lines = [texts] if isinstance(texts, str) else list(texts)
    validate_timezone(zone)
    dates = frozenset(_parse_date(day) if isinstance(day, str) else day for day in holidays)
    windows = [_parse_window(str(line)) for line in lines if str(line).strip().lower() != ALWAYS]
    if any(str(line).strip().lower() == ALWAYS for line in lines) or not lines:
        return Calendar(zone=zone)
    open_windows = tuple(window for window in windows if window is not None)
    return Calendar(open_windows, dates, zone, closed=not open_windows)


def validate_timezone(name: str) -> None:
    """Check a time zone's name; empty is allowed.

    Raises:
        ConfigurationError: there is no such zone.
    """
    try:
        _get_timezone(name)
    except (KeyError, ValueError, OSError):
        raise ConfigurationError(f"{name!r} is no time zone: give one such as Europe/Berlin") from None


def _parse_window(text: str) -> CalendarWindow | None:
    """Read one window; None for one that is never open."""
    words = text.strip().lower().split()
    if words == [NEVER]:
        return None
    if not words or len(words) > 2:
        raise ConfigurationError(f"{text!r} is no calendar: {SYNTAX_HINT}")
    start, end = _parse_time_range(words[1], text) if len(words) == 2 else (0, MINUTES_PER_DAY)
    dates = _DATE_RANGE.fullmatch(words[0])
    if dates:
        first = _parse_date(dates[1])
        last = _parse_date(dates[2]) if dates[2] else first
        if last < first:
            raise ConfigurationError(f"{text!r} ends before it begins")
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
        raise ConfigurationError(f"{text!r} is no calendar: {part!r} is no day; {SYNTAX_HINT}") from None
    return {day % 7 for day in range(begin, end + 1 if end >= begin else end + 8)}


def _parse_time_range(word: str, text: str) -> tuple[int, int]:
    match = _TIME_RANGE.fullmatch(word)
    if match:
        hours = int(match[1]), int(match[3])
        minutes = int(match[2]), int(match[4])
        start, end = (60 * hour + minute for hour, minute in zip(hours, minutes, strict=True))
        if start < MINUTES_PER_DAY and end <= MINUTES_PER_DAY and max(minutes) < 60 and start != end:
            return start, end or MINUTES_PER_DAY
    raise ConfigurationError(f"{text!r} is no calendar: {word!r} is no time of day; {SYNTAX_HINT}")


def _parse_date(text: str) -> dt.date:
    try:
        return dt.date.fromisoformat(text)
    except ValueError:
        raise ConfigurationError(f"{text!r} is no date: give one such as 2026-12-24") from None
