"""Parsing, editing and combining policies."""

from __future__ import annotations

import datetime as dt
from dataclasses import fields

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.exceptions import ConfigurationError
from computemesh.policy.model import (
    FIELDS,
    Policy,
    build_policy,
    format_settings,
    parse_field,
    parse_fields,
    resolve_settings,
)
from computemesh.policy.parser import parse_admin_policy, parse_cli_value, parse_policy, update_field
from computemesh.policy.schedule import parse_calendar
from computemesh.policy.values import is_subnet

POLICY_TEXT = """\
# my laptop
idle-after = "10 min"
min-battery = "50 %"

calendar = ["weekdays 18:00-08:00", "weekends"]
holidays = [2026-12-25]
timezone = "Europe/Berlin"
users = ["ada"]
"""


def test_parse_policy():
    policy = build_policy(resolve_settings(parse_policy(POLICY_TEXT), {}, {}))
    assert (policy.idle_after, policy.min_battery, policy.users) == (600, 50, frozenset({"ada"}))
    assert policy.calendar.is_open(dt.datetime.fromisoformat("2026-12-25 12:00+01:00"))
    assert not policy.calendar.is_open(dt.datetime.fromisoformat("2026-12-23 12:00+01:00"))
    assert policy.evict_after == Policy().evict_after


def test_examples_match_defaults():
    assert {field.attribute for field in FIELDS} == {field.name for field in fields(Policy)}
    for field in FIELDS:
        value = field.parse(field.example)
        if field.name == "calendar":
            value = parse_calendar(value)
        assert field.format(value)
        if field.name not in ("calendar", "network-rate", "networks", "users", "pools", "executors"):
            assert value == getattr(Policy(), field.attribute), field.name


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('idle-after = "10 min"\nbatery = 50\n', r"line 2: Unknown policy field 'batery'. Choose from idle-after, "),
        (
            '\n\nmin-battery = "110 %"\n',
            r"line 3: Invalid value '110 %' for min-battery. Use a percentage from 0 % to 100 %",
        ),
        ('idle-after = "soon"\n', r"line 1: Invalid value 'soon' for idle-after. Use a duration"),
        ("idle-after = -5\n", "from 0 s to a year"),
        ('max-temperature = "400 C"', "from 30 to 120"),
        ('reserved-memory = "much"', "Use a size such as"),
        ("only-on-charger = 3", "true or false"),
        ('executors = ["gpu"]', "Unknown executor 'gpu'"),
        ('networks = ["10.0.0.0/40"]', "'10.0.0.0/40' is not a subnet"),
        ('calendar = ["weekdays 18:00-08:00", "whenever"]', r"line 1: calendar: Invalid calendar 'whenever'"),
        ('calendar = "always"\ntimezone = "Mars"', "line 2: timezone: Unknown time zone 'Mars'"),
        ('idle-after = "1 min"\ntimezone = "UTC"', "line 2: The fields holidays and timezone require a calendar"),
        ("idle-after = \n", "line 1: Invalid TOML"),
        ('idle-after = "1 min"\nidle-after = "2 min"', "line 2: Invalid TOML"),
        ("users = 5", "list of names"),
        ("users = []", "ambiguous. List names"),
        ("calendar = []", "ambiguous. List time windows"),
    ],
)
def test_invalid_policy(text, message):
    with pytest.raises(ConfigurationError, match=message):
        parse_policy(text)


def test_subnets_and_network_names():
    networks = parse_policy('networks = ["10.1.0.0/16", "fd00:1::/32", "Office", "london/floor2"]')["networks"]
    assert [name for name in sorted(networks) if is_subnet(name)] == ["10.1.0.0/16", "fd00:1::/32"]


def test_admin_policy_sections():
    rules = parse_admin_policy('[default]\nidle-after = "1 min"\n[ceiling]\ncpu = "50 %"\n')
    assert rules == {"default": {"idle-after": "1 min"}, "ceiling": {"cpu": "50 %"}}
    with pytest.raises(ConfigurationError, match=r"line 4: Invalid value '500 %' for cpu"):
        parse_admin_policy('[default]\ncpu = "40 %"\n[ceiling]\ncpu = "500 %"\n')
    with pytest.raises(ConfigurationError, match=r"line 2: Unexpected key 'maximum'"):
        parse_admin_policy('\n[maximum]\ncpu = "50 %"\n')
    with pytest.raises(ConfigurationError, match="Unexpected key 'idle-after'"):
        parse_admin_policy('idle-after = "1 min"')


def test_precedence():
    settings = resolve_settings(
        parse_fields({"idle-after": "1 min", "cpu": "80 %"}),
        parse_fields({"idle-after": "9 min", "min-battery": "70 %"}),
        parse_fields({"cpu": "50 %", "min-battery": "40 %", "calendar": "weekends"}),
    )
    assert {
        name: (settings[name].value, settings[name].source) for name in ("idle_after", "cpu", "min_battery", "memory")
    } == {
        "idle_after": (60, "owner"),
        "cpu": (50, "ceiling"),
        "min_battery": (70, "default"),
        "memory": (100, "built-in"),
    }
    assert settings["calendar"].source == "ceiling"


def test_calendar_options_follow_calendar():
    lines = format_settings(resolve_settings(parse_policy(POLICY_TEXT), {}, {}))
    assert list(lines)[list(lines).index("calendar") :][:3] == ["calendar", "holidays", "timezone"]
    assert [(lines[name].value, lines[name].source) for name in ("holidays", "timezone")] == [
        ("2026-12-25", "owner"),
        ("Europe/Berlin", "owner"),
    ]
    assert format_settings(resolve_settings({}, {}, {}))["timezone"].value == "local"


def test_update_preserves_layout():
    changed = update_field(POLICY_TEXT, "min-battery", "40 %")
    assert changed == POLICY_TEXT.replace("50 %", "40 %")
    assert update_field(POLICY_TEXT, "min-battery", None) == POLICY_TEXT.replace('min-battery = "50 %"\n', "")
    assert parse_policy(update_field("", "evict-after", "2 min")) == {"evict_after": 120}
    with pytest.raises(ConfigurationError, match="Unknown policy field 'evicted'"):
        update_field(POLICY_TEXT, "evicted", "2 min")
    with pytest.raises(ConfigurationError, match="require a calendar"):
        update_field(POLICY_TEXT, "calendar", None)


@pytest.mark.parametrize(
    ("key", "arguments", "value"),
    [
        ("idle-after", ("10", "min"), "10 min"),
        ("calendar", ("weekdays 18:00-08:00", "sat,sun"), ["weekdays 18:00-08:00", "sat,sun"]),
        ("users", ("ada,grace",), ["ada", "grace"]),
        ("users", ("ada", "grace"), ["ada", "grace"]),
        ("only-on-charger", ("yes",), True),
        ("holidays", ("2026-12-25,2026-12-26",), ["2026-12-25", "2026-12-26"]),
        ("timezone", ("Europe/Berlin",), "Europe/Berlin"),
    ],
)
def test_parse_cli_value(key, arguments, value):
    assert parse_cli_value(key, arguments) == value
    parse_field(key, value)


percents = st.floats(0, 100)
durations = st.floats(0, 1e6)
sizes = st.floats(0, 1e12)
allowed = st.one_of(st.none(), st.frozensets(st.sampled_from(["a", "b", "c"])))
WINDOWS = ["weekdays 18:00-08:00", "weekends", "daily 12:00-20:00", "never"]
calendars = st.lists(st.sampled_from(WINDOWS), max_size=2).map(lambda lines: parse_calendar(lines, zone="UTC"))
policies = st.builds(
    Policy,
    **dict.fromkeys(["idle_after", "suspend_after", "resume_after", "evict_after"], durations),
    **dict.fromkeys(["owner_cpu_threshold", "min_battery", "max_temperature", "cpu", "memory", "gpu"], percents),
    **dict.fromkeys(["reserved_memory", "reserved_disk", "reserved_vram"], sizes),
    **dict.fromkeys(["only_on_charger", "allow_metered"], st.booleans()),
    **dict.fromkeys(["networks", "users", "pools", "executors"], allowed),
    calendar=calendars,
)
MOMENTS = [
    dt.datetime.fromisoformat(f"2026-12-0{day} {hour:02}:30+00:00") for day in range(1, 8) for hour in (7, 13, 19)
]


def find_looser_fields(left: Policy, right: Policy) -> list[str]:
    """Return the fields in which `left` is more permissive than `right`."""
    names = [
        name
        for name in (
            "idle_after",
            "min_battery",
            "reserved_memory",
            "reserved_disk",
            "reserved_vram",
            "resume_after",
            "only_on_charger",
        )
        if getattr(left, name) < getattr(right, name)
    ]
    names += [
        name
        for name in (
            "owner_cpu_threshold",
            "max_temperature",
            "cpu",
            "memory",
            "gpu",
            "suspend_after",
            "evict_after",
            "allow_metered",
        )
        if getattr(left, name) > getattr(right, name)
    ]
    for name in ("networks", "users", "pools", "executors"):
        left_names, right_names = getattr(left, name), getattr(right, name)
        if right_names is not None and (left_names is None or not left_names <= right_names):
            names.append(name)
    if any(left.calendar.is_open(moment) and not right.calendar.is_open(moment) for moment in MOMENTS):
        names.append("calendar")
    return names


def intersect_policies(left: Policy, right: Policy) -> Policy:
    """Return the policy with the stricter value of each field."""
    values = {
        field.attribute: field.stricter(getattr(left, field.attribute), getattr(right, field.attribute))
        for field in FIELDS
    }
    return Policy(**values)


@given(policies, policies)
def test_intersection_is_stricter(left, right):
    combined = intersect_policies(left, right)
    assert not find_looser_fields(combined, left)
    assert not find_looser_fields(combined, right)


@given(policies, policies)
def test_intersection_is_commutative(left, right):
    first, second = intersect_policies(left, right), intersect_policies(right, left)
    assert not find_looser_fields(first, second)
    assert not find_looser_fields(second, first)


@given(policies)
def test_intersection_is_idempotent(policy):
    assert intersect_policies(policy, policy) == policy
