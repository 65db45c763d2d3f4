"""An owner's policy: read with errors that name the line, joined so that the stricter wins."""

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
    intersect_policies,
    parse_field,
    parse_fields,
    resolve_settings,
)
from computemesh.policy.parser import parse_admin_policy, parse_cli_value, parse_policy, update_field
from computemesh.policy.schedule import parse_calendar
from computemesh.policy.values import is_subnet

FILE = """\
# my laptop
idle = "10 min"
battery = "50 %"

calendar = ["weekdays 18:00-08:00", "weekends"]
holidays = [2026-12-25]
zone = "Europe/Berlin"
users = ["ada"]
"""


def test_a_file_reads_as_it_is_written():
    policy = build_policy(resolve_settings(parse_policy(FILE), {}, {}))
    assert (policy.idle_after, policy.min_battery, policy.users) == (600, 50, frozenset({"ada"}))
    assert policy.calendar.is_open(dt.datetime.fromisoformat("2026-12-25 12:00+01:00"))
    assert not policy.calendar.is_open(dt.datetime.fromisoformat("2026-12-23 12:00+01:00"))
    assert policy.evict_after == Policy().evict_after


def test_every_field_has_a_value_that_its_example_shows():
    assert {each.attribute for each in FIELDS} == {each.name for each in fields(Policy)}
    for each in FIELDS:
        value = each.parse(each.example)
        if each.name == "calendar":
            value = parse_calendar(value)
        assert each.format(value)
        if each.name not in ("calendar", "network-rate", "networks", "users", "pools", "executors"):
            assert value == getattr(Policy(), each.attribute), each.name


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('idle-after = "10 min"\nbatery = 50\n', r"line 2: there is no field 'batery'; there are idle, "),
        ('\n\nmin-battery = "110 %"\n', r"line 3: battery = '110 %' cannot be used: give a share from 0 % to 100 %"),
        ('idle-after = "soon"\n', r"line 1: idle = 'soon' cannot be used: give a duration"),
        ("idle = -5\n", "from 0 s to a year"),
        ('max-temperature = "400 C"', "from 30 to 120"),
        ('reserved-memory = "much"', "give a size such as"),
        ("only-on-charger = 3", "true or false"),
        ('executors = ["gpu"]', "'gpu' is no executor"),
        ('networks = ["10.0.0.0/40"]', "'10.0.0.0/40' is no subnet"),
        ('calendar = ["weekdays 18:00-08:00", "whenever"]', r"line 1: calendar: 'whenever' is no calendar"),
        ('calendar = "always"\ntimezone = "Mars"', "line 2: zone: 'Mars' is no time zone"),
        ('idle-after = "1 min"\ntimezone = "UTC"', "line 2: holidays and zone have a meaning only beside a calendar"),
        ("idle = \n", "line 1: this is no TOML"),
        ('idle-after = "1 min"\nidle-after = "2 min"', "line 2: this is no TOML"),
        ("users = 5", "list of names"),
        ("users = []", "could mean all or nobody"),
        ("calendar = []", "could mean always or never"),
    ],
)
def test_a_wrong_line_is_named_with_what_is_allowed(text, says):
    with pytest.raises(ConfigurationError, match=says):
        parse_policy(text)


def test_a_network_is_named_by_its_addresses_or_by_any_name():
    found = parse_policy('networks = ["10.1.0.0/16", "fd00:1::/32", "Office", "london/floor2"]')["networks"]
    assert [name for name in sorted(found) if is_subnet(name)] == ["10.1.0.0/16", "fd00:1::/32"]


def test_the_administrators_file_has_two_sections():
    rules = parse_admin_policy('[default]\nidle-after = "1 min"\n[ceiling]\ncpu = "50 %"\n')
    assert rules == {"default": {"idle-after": "1 min"}, "ceiling": {"cpu": "50 %"}}
    with pytest.raises(ConfigurationError, match=r"line 4: cpu = '500 %'"):
        parse_admin_policy('[default]\ncpu = "40 %"\n[ceiling]\ncpu = "500 %"\n')
    with pytest.raises(ConfigurationError, match=r"line 2: 'maximum' is not known here"):
        parse_admin_policy('\n[maximum]\ncpu = "50 %"\n')
    with pytest.raises(ConfigurationError, match="'idle' is not known here"):
        parse_admin_policy('idle-after = "1 min"')


def test_the_owner_counts_over_the_default_and_a_stricter_ceiling_over_both():
    found = resolve_settings(
        parse_fields({"idle-after": "1 min", "cpu": "80 %"}),
        parse_fields({"idle-after": "9 min", "min-battery": "70 %"}),
        parse_fields({"cpu": "50 %", "min-battery": "40 %", "calendar": "weekends"}),
    )
    assert {
        name: (found[name].value, found[name].source) for name in ("idle-after", "cpu", "min-battery", "memory")
    } == {
        "idle-after": (60, "owner"),
        "cpu": (50, "ceiling"),
        "min-battery": (70, "default"),
        "memory": (100, "built-in"),
    }
    assert found["calendar"].source == "ceiling"


def test_a_calendars_holidays_and_zone_are_shown_beside_it():
    lines = format_settings(resolve_settings(parse_policy(FILE), {}, {}))
    assert list(lines)[list(lines).index("calendar") :][:3] == ["calendar", "holidays", "timezone"]
    assert [(lines[name].value, lines[name].source) for name in ("holidays", "timezone")] == [
        ("2026-12-25", "owner"),
        ("Europe/Berlin", "owner"),
    ]
    assert format_settings(resolve_settings({}, {}, {}))["timezone"].value == "the machine's own"


def test_a_field_is_set_where_it_stands_and_comments_stay():
    changed = update_field(FILE, "min-battery", "40 %")
    assert changed == FILE.replace("50 %", "40 %")
    assert update_field(FILE, "min-battery", None) == FILE.replace('min-battery = "50 %"\n', "")
    assert parse_policy(update_field("", "evict-after", "2 min")) == {"evict-after": 120}
    with pytest.raises(ConfigurationError, match="no field 'evicted'"):
        update_field(FILE, "evicted", "2 min")
    with pytest.raises(ConfigurationError, match="only beside a calendar"):
        update_field(FILE, "calendar", None)


@pytest.mark.parametrize(
    ("key", "words", "value"),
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
def test_words_of_a_command_become_values(key, words, value):
    assert parse_cli_value(key, words) == value
    parse_field(key, value)


percents = st.floats(0, 100)
durations = st.floats(0, 1e6)
sizes = st.floats(0, 1e12)
allowed = st.one_of(st.none(), st.frozensets(st.sampled_from(["a", "b", "c"])))
WINDOWS = ["weekdays 18:00-08:00", "weekends", "daily 12:00-20:00", "never"]
calendars = st.lists(st.sampled_from(WINDOWS), max_size=2).map(lambda lines: parse_calendar(lines, zone="UTC"))
policies = st.builds(
    Policy,
    idle=durations, owner_cpu_threshold=percents, battery=percents, only_on_charger=st.booleans(), temperature=percents,
    reserved_memory=sizes, reserved_disk=sizes, reserved_vram=sizes, cpu=percents, ram=percents, gpu=percents, calendar=calendars,
    metered=st.booleans(), networks=allowed, users=allowed, pools=allowed, executors=allowed,
    suspend=durations, resume=durations, evict=durations,
)  # fmt: skip
MOMENTS = [
    dt.datetime.fromisoformat(f"2026-12-0{day} {hour:02}:30+00:00") for day in range(1, 8) for hour in (7, 13, 19)
]


def laxer(one: Policy, other: Policy) -> list[str]:
    """Return in which fields `one` allows something that `other` does not."""
    found = [
        name
        for name in (
            "idle-after",
            "min-battery",
            "reserved_memory",
            "reserved_disk",
            "reserved_vram",
            "resume-after",
            "only_on_charger",
        )
        if getattr(one, name) < getattr(other, name)
    ]
    found += [
        name
        for name in (
            "owner_cpu_threshold",
            "max-temperature",
            "cpu",
            "memory",
            "gpu",
            "suspend-after",
            "evict-after",
            "allow-metered",
        )
        if getattr(one, name) > getattr(other, name)
    ]
    for name in ("networks", "users", "pools", "executors"):
        mine, theirs = getattr(one, name), getattr(other, name)
        if theirs is not None and (mine is None or not mine <= theirs):
            found.append(name)
    if any(one.calendar.is_open(moment) and not other.calendar.is_open(moment) for moment in MOMENTS):
        found.append("calendar")
    return found


@given(policies, policies)
def test_the_stricter_of_two_is_no_laxer_than_either(one, other):
    joined = intersect_policies(one, other)
    assert not laxer(joined, one)
    assert not laxer(joined, other)


@given(policies, policies)
def test_it_does_not_matter_whose_is_first(one, other):
    first, second = intersect_policies(one, other), intersect_policies(other, one)
    assert not laxer(first, second)
    assert not laxer(second, first)


@given(policies)
def test_a_policy_beside_itself_is_itself(policy):
    assert intersect_policies(policy, policy) == policy
