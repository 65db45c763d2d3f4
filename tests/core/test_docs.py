"""Commands, options, configuration keys and event kinds in the documentation exist."""

from __future__ import annotations

import re
from pathlib import Path

import click
import dask.config
import pytest
import yaml

from computemesh import config
from computemesh.cli import mesh
from computemesh.driver.state.event_kinds import KNOWN_KINDS, RETIRED_KINDS
from computemesh.kernel.magics.arguments import list_options
from computemesh.policy.parser import is_admin_policy, parse_admin_policy, parse_policy

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
DEFAULTS = yaml.safe_load((ROOT / "computemesh" / "computemesh.yaml").read_text("utf-8"))["computemesh"]
CODE_BLOCK = re.compile(r"^```(\S*)[^\n]*\n(.*?)^```", re.MULTILINE | re.DOTALL)


def find_code(text: str) -> list[str]:
    """Return the inline code spans and the lines of the examples."""
    spans = [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", CODE_BLOCK.sub("", text))]
    examples = [code for language, code in CODE_BLOCK.findall(text) if language not in ("", "text")]
    return spans + "".join(examples).splitlines()


def command_exists(words: list[str]) -> bool:
    command, is_value = mesh, False
    for word in words:
        context = click.Context(command)
        if is_value:
            is_value = False
        elif word.startswith("-"):
            options = {name: p for p in command.get_params(context) for name in p.opts + p.secondary_opts}
            name, _, value = word.partition("=")
            if name not in options:
                return False
            is_value = not options[name].is_flag and not value
        elif isinstance(command, click.Group) and word.islower():
            command = command.get_command(context, word)
            if command is None:
                return False
    return True


def key_exists(parts: list[str]) -> bool:
    section = DEFAULTS
    for part in parts:
        if section == {}:  # Users choose the names of pools and sites.
            return True
        if not isinstance(section, dict) or part not in section:
            return False
        section = section[part]
    return True


def is_valid(code: str) -> bool:
    if match := re.match(r"(?:\$ )?(?:sudo )?mesh ([^#|&;]*)", code):
        return command_exists(match[1].split())
    if code.startswith("%%mesh "):
        return set(re.findall(r"--[a-z-]+", code)) <= set(list_options())
    if match := re.search(r"DASK_COMPUTEMESH__(\w+)", code):
        return key_exists(match[1].lower().replace("_", "-").split("--"))
    if match := re.fullmatch(r"(?:computemesh\.)?([a-z]+(?:\.[a-z-]+)+)(?:: .*)?", code):
        parts = match[1].split(".")
        path = ROOT.joinpath("computemesh", *parts)
        is_file_or_module = parts[-1] in ("log", "py", "json") or path.is_dir() or path.with_suffix(".py").exists()
        is_key = parts[0] in DEFAULTS or (code.startswith("computemesh.") and "-" in code)
        return not is_key or is_file_or_module or key_exists(parts)
    return True


@pytest.mark.parametrize(
    "text",
    [
        "`mesh start`",
        "`mesh token\ndelete`",
        "```console\n$ sudo mesh join HOST --dedicated --unknown\n```",
        "`%%mesh --unknown 5`",
        "`driver.unknown`",
        "`computemesh.agent.task-limits.unknown: 1`",
        "`DASK_COMPUTEMESH__DRIVER__UNKNOWN=1`",
    ],
)
def test_unknown_name_is_detected(text):
    assert [is_valid(code) for code in find_code(text)] == [False]


def test_commands_and_keys_exist():
    unknown = [
        f"{page.relative_to(ROOT)}: {code}"
        for page in PAGES
        for code in find_code(page.read_text("utf-8"))
        if not is_valid(code)
    ]
    assert not unknown, "\n".join(unknown)


def test_example_files_are_valid():
    for page in PAGES:
        for language, code in CODE_BLOCK.findall(page.read_text("utf-8")):
            if language == "yaml" and code.startswith("computemesh:"):
                with dask.config.set(yaml.safe_load(code)):
                    config.validate()
            elif language == "toml":
                parse = parse_admin_policy if is_admin_policy(code) else parse_policy
                parse(code, page.name)


def test_every_event_kind_is_listed():
    text = (ROOT / "docs" / "reference" / "events.md").read_text("utf-8").partition("\n## ")[2]
    first_column = " ".join(re.findall(r"^\|([^|]*)", text, re.MULTILINE))
    assert set(find_code(first_column)) == KNOWN_KINDS - RETIRED_KINDS
