"""Calendar parsing and evaluation, including daylight saving transitions."""

from __future__ import annotations

import datetime as dt
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.exceptions import ConfigurationError
from computemesh.policy.schedule import parse_calendar

BERLIN = ZoneInfo("Europe/Berlin")


def at(text: str, zone: ZoneInfo = BERLIN, fold: int = 0) -> dt.datetime:
    return dt.datetime.fromisoformat(text).replace(tzinfo=zone, fold=fold)


# 2026-12-01 is a Tuesday.
@pytest.mark.parametrize(
    ("calendar", "moment", "is_open"),
    [
        ("weekdays 18:00-08:00", "2026-12-01 17:59", False),
        ("weekdays 18:00-08:00", "2026-12-01 18:00", True),
        ("weekdays 18:00-08:00", "2026-12-02 07:59", True),
        ("weekdays 18:00-08:00", "2026-12-02 08:00", False),
        ("weekdays 18:00-08:00", "2026-12-05 07:00", True),  # Friday's window ends on Saturday.
        ("weekdays 18:00-08:00", "2026-12-05 19:00", False),
        ("weekdays 18:00-08:00", "2026-12-07 07:00", False),  # No window starts on Sunday.
        ("weekends", "2026-12-06 12:00", True),
        ("weekends", "2026-12-07 00:00", False),
        ("sat,sun 10:00-12:00", "2026-12-05 11:00", True),
        ("fri-mon", "2026-12-07 23:59", True),
        ("fri-mon", "2026-12-08 00:00", False),
        ("daily 22:00-06:00", "2026-12-08 03:00", True),
        ("daily 00:00-24:00", "2026-12-08 23:59", True),
        ("2026-12-24..2027-01-01", "2026-12-31 12:00", True),
        ("2026-12-24..2027-01-01", "2027-01-02 00:00", False),
        ("2026-12-24", "2026-12-24 00:00", True),
        ("always", "2026-12-08 03:00", True),
        ("never", "2026-12-08 03:00", False),
    ],
)
def test_is_open(calendar, moment, is_open):
    assert parse_calendar(calendar, zone="Europe/Berlin").is_open(at(moment)) is is_open


def test_holiday_counts_as_weekend():
    for line, is_open in {"weekdays": False, "weekends": True, "holidays": True, "fri": True, "daily": True}.items():
        calendar = parse_calendar(line, ["2026-12-25"], "Europe/Berlin")
        assert calendar.is_open(at("2026-12-25 12:00")) is is_open, line
    assert not parse_calendar("holidays", (), "Europe/Berlin").is_open(at("2026-12-25 12:00"))


def test_union_of_windows():
    calendar = parse_calendar(["weekdays 18:00-08:00", "weekends"], zone="Europe/Berlin")
    assert calendar.is_open(at("2026-12-05 19:00"))
    assert calendar.is_open(at("2026-12-01 19:00"))
    assert not calendar.is_open(at("2026-12-01 12:00"))
    # Friday's window overlaps the weekend, which ends at midnight.
    assert calendar.next_change(at("2026-12-04 19:00")) == at("2026-12-07 00:00")


def test_uses_calendar_timezone():
    calendar = parse_calendar("daily 18:00-20:00", zone="Asia/Tokyo")
    assert calendar.is_open(at("2026-12-01 10:00"))
    assert not calendar.is_open(at("2026-12-01 18:30"))


def test_window_spans_dst_transition():
    calendar = parse_calendar("daily 22:00-06:00", zone="Europe/Berlin")
    spring = at("2027-03-27 23:00")
    assert calendar.next_change(spring) == at("2027-03-28 06:00")
    assert calendar.next_change(spring) - spring == dt.timedelta(hours=6)
    autumn = at("2026-10-24 23:00")
    assert calendar.next_change(autumn) - autumn == dt.timedelta(hours=8)


def test_repeated_hour_favors_owner():
    calendar = parse_calendar("daily 02:30-04:00", zone="Europe/Berlin")
    assert not calendar.is_open(at("2026-10-25 02:45", fold=0))
    assert calendar.is_open(at("2026-10-25 02:45", fold=1))
    ending = parse_calendar("daily 01:00-02:30", zone="Europe/Berlin")
    assert ending.is_open(at("2026-10-25 02:15", fold=0))
    assert not ending.is_open(at("2026-10-25 02:15", fold=1))


def test_skipped_hour_favors_owner():
    calendar = parse_calendar("daily 02:30-06:00", zone="Europe/Berlin")
    # The clock jumps from 2:00 to 3:00, so 2:30 is interpreted as 3:30.
    assert not calendar.is_open(at("2026-03-29 03:15"))
    assert calendar.is_open(at("2026-03-29 03:30"))
    ending = parse_calendar("daily 00:00-02:30", zone="Europe/Berlin")
    assert ending.is_open(at("2026-03-29 01:15"))
    assert not ending.is_open(at("2026-03-29 03:00"))


def test_intersection():
    intersection = parse_calendar("weekdays 18:00-08:00", zone="Europe/Berlin").intersect(
        parse_calendar("daily 20:00-22:00", zone="Europe/Berlin")
    )
    assert not intersection.is_open(at("2026-12-01 19:00"))
    assert intersection.is_open(at("2026-12-01 21:00"))
    assert intersection.next_change(at("2026-12-01 12:00")) == at("2026-12-01 20:00")
    assert intersection.next_change(at("2026-12-01 21:00")) == at("2026-12-01 22:00")
    assert intersection.next_change(at("2026-12-04 23:00")) == at("2026-12-07 20:00")


def test_constant_calendar_never_changes():
    for line in ("always", "never", "daily 00:00-24:00"):
        assert parse_calendar(line, zone="UTC").next_change(at("2026-12-01 12:00")) is None
    assert parse_calendar("2026-01-01", zone="UTC").next_change(at("2026-12-01 12:00")) is None


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("weekday 18:00-08:00", "unknown day 'weekday'"),
        ("weekdays 18-08", "'18-08' is not a time range"),
        ("weekdays 25:00-08:00", "not a time range"),
        ("weekdays 08:00-08:00", "not a time range"),
        ("weekdays 18:00 - 08:00", "Invalid calendar"),
        ("", "Invalid calendar"),
        ("2026-13-01", "Invalid date '2026-13-01'"),
        ("2026-12-24..2026-12-01", "ends before it begins"),
    ],
)
def test_invalid_window(line, message):
    with pytest.raises(ConfigurationError, match=message):
        parse_calendar(line)


def test_unknown_timezone():
    with pytest.raises(ConfigurationError, match="Unknown time zone 'Europe/Berlim'"):
        parse_calendar("weekdays", zone="Europe/Berlim")


LINES = st.sampled_from(
    ["weekdays 18:00-08:00", "weekends", "mon 02:30-03:00", "daily 22:00-06:00", "2026-10-25 02:00-03:00", "fri-tue"]
)
MOMENTS = st.datetimes(dt.datetime.fromisoformat("2026-03-20"), dt.datetime.fromisoformat("2027-04-01")).map(
    lambda naive: naive.replace(tzinfo=dt.UTC)
)


@given(st.lists(LINES, min_size=1, max_size=3), MOMENTS)
def test_constant_until_next_change(lines, now):
    calendar = parse_calendar(lines, ["2026-12-25"], "Europe/Berlin")
    change = calendar.next_change(now)
    if change is None:
        return
    state = calendar.is_open(now)
    assert change > now
    assert calendar.is_open(change) is not state
    for part in range(1, 20):
        moment = now + (change - now) * part / 20
        assert calendar.is_open(moment) is state
