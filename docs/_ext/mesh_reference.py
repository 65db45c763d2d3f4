"""Sphinx extension that generates reference material from the code, as MyST substitutions."""

import json
from collections.abc import Iterable, Iterator
from importlib.resources import files
from typing import Any

import yaml
from sphinx.application import Sphinx
from sphinx.config import Config

from computemesh.kernel.magics.arguments import WHERE_VARIABLES, create_parser
from computemesh.kernel.magics.line import COMMANDS
from computemesh.policy.model import format_settings, resolve_settings

BOUNDS = {"minimum": "at least", "exclusiveMinimum": "greater than", "maximum": "at most"}
TYPE_NAMES = {"array": "list", "object": "mapping", "bytes": "size", "absolute-path": "path or list of paths"}


def _format_table(header: list[str], rows: Iterable[list[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)


def _format_type(schema: dict[str, Any]) -> str:
    if "enum" in schema:
        return "One of " + ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    types = schema["format"] if schema.get("format") in ("duration", *TYPE_NAMES) else schema["type"]
    names = " or ".join(TYPE_NAMES.get(name, name) for name in ([types] if isinstance(types, str) else types))
    return ", ".join([names.capitalize(), *(f"{text} {schema[key]}" for key, text in BOUNDS.items() if key in schema)])


def _format_keys(section: dict[str, Any], defaults: dict[str, Any], prefix: str = "") -> Iterator[str]:
    for name, schema in section["properties"].items():
        if not prefix:
            yield f"## {name}"
        if "properties" in schema:
            if not prefix:
                yield schema["description"]
            yield from _format_keys(schema, defaults[name], f"{prefix}{name}.")
        else:
            yield f"`{prefix}{name}`\n: {schema['description']}"
            yield f"  {_format_type(schema)}. Default: `{json.dumps(defaults[name])}`."


def _format_configuration() -> str:
    schema, defaults = (
        yaml.safe_load(files("computemesh").joinpath(name).read_text("utf-8"))
        for name in ("computemesh-schema.yaml", "computemesh.yaml")
    )
    return "\n\n".join(_format_keys(schema["properties"]["computemesh"], defaults["computemesh"]))


def _format_cell_options() -> Iterator[str]:
    # The first two groups are argparse's own, and hold only --help.
    for group in create_parser()._action_groups[2:]:
        yield f"### {group.title.capitalize()}"
        for action in group._group_actions:
            argument = {0: "", "?": " [{}]", "+": " {} ..."}.get(action.nargs, " {}").format(action.metavar)
            yield f"`{', '.join(action.option_strings)}{argument}`\n: {action.help[0].upper()}{action.help[1:]}."


def _add_substitutions(app: Sphinx, config: Config) -> None:
    policy = format_settings(resolve_settings({}, {}, {}))
    config.myst_substitutions = {
        "configuration_keys": _format_configuration(),
        "cell_options": "\n\n".join(_format_cell_options()),
        "where_variables": _format_table(
            ["Variable", "Value"], ([f"`{name}`", text] for name, text in WHERE_VARIABLES.items())
        ),
        "line_commands": _format_table(
            ["Command", "Action"],
            ([f"`%mesh {name} {argument}".rstrip() + "`", text] for name, (argument, text) in COMMANDS.items()),
        ),
        "policy_fields": _format_table(
            ["Field", "Built-in value", "Meaning"],
            ([f"`{name}`", row.value, row.description] for name, row in policy.items()),
        ),
    }


def _format_click_help(app: Sphinx, context: object, lines: list[str]) -> None:
    """Show the preformatted lines of a help text, which sphinx-click prefixes with a bar, as code."""
    lines[:] = [f"| ``{line[2:].strip()}``" if line.startswith("| ") else line for line in lines]


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the extension."""
    app.connect("config-inited", _add_substitutions)
    app.connect("sphinx-click-process-description", _format_click_help)
    return {"parallel_read_safe": True}
