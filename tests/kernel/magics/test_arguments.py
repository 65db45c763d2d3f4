"""Parsing of the %%mesh line."""

from __future__ import annotations

import pytest

from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.magics.arguments import format_help, parse_line
from computemesh.kernel.remote.source import InvalidCellError


@pytest.mark.parametrize(
    ("line", "target", "items"),
    [
        ("", "", ""),
        ("for x in items", "x", "items"),
        ("for x in items:", "x", "items"),
        ("for a, b in zip(p, q)", "(a, b)", "zip(p, q)"),
        ("for x in range(-3, a - b)", "x", "range(-3, a - b)"),
        ("for x in [i for i in y] --retries 2", "x", "[i for i in y]"),
        ("--cpu 2 for x in items -o out", "x", "items"),
        ("for x in a --pool gpu", "x", "a"),
    ],
)
def test_loops(line, target, items):
    args = parse_line(line)
    assert (args.target, args.items) == (target, items)


def test_options():
    args = parse_line("for x in y -o out --retries 2 --timeout '5 min' --ram 8GB --packages torch>=2 xgboost")
    assert (args.output, args.retries, args.timeout) == ("out", 2, 300)
    assert args.requirement.ram == 8_000_000_000
    assert args.requirement.packages == ("torch>=2", "xgboost")
    assert parse_line("--progress-after -1").progress_after == -1


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--bogus", "--bogus"),
        ("for x", "for x"),
        ("for 3 in y", "for 3 in y"),
        ("for x in", "for x in"),
        ("for x in y --each", "--each"),
        ("--retries many", "many"),
        ("-o 3x", "3x"),
        ("nonsense", "nonsense"),
        ("--pool 'x", "quotation"),
        ("for x[0].y.z() in y", "for x"),
        ("--input 3x", "3x"),
        ("--return a.b", "a.b"),
        ("--max-output-lines few", "few"),
        ("--where memory>3", "memory"),
    ],
)
def test_invalid_line(line, message):
    with pytest.raises(InvalidCellError, match=message.replace("[", r"\[").replace("(", r"\(").replace(")", r"\)")):
        parse_line(line)


def test_input_and_output_options():
    args = parse_line(
        "--no-wait --keep --where 'ram > 32' --input a b,c --return none --max-output-lines 5 --file x.csv data"
    )
    assert (args.no_wait, args.keep, args.where) == (True, True, "ram > 32")
    assert (args.inputs, args.returns, args.max_output_lines) == (("a", "b", "c"), (), 5)
    assert args.files == ("x.csv", "data")
    assert parse_line("--show-all").max_output_lines == -1
    defaults = parse_line("")
    assert (defaults.inputs, defaults.returns, defaults.max_output_lines) == (None, None, None)
    assert parse_line("for x in y --where \"ram > 32 and site == 'berlin'\"").where == "ram > 32 and site == 'berlin'"


def test_checkpoint_option():
    assert parse_line("--checkpoint for x in items").checkpoint is True
    assert parse_line("for x in items --checkpoint --cpu 2").checkpoint is True
    assert not parse_line("for x in items").checkpoint
    assert parse_line("--checkpoint 5min for x in items").checkpoint == 300
    assert parse_line("--checkpoint auto").checkpoint == "auto"
    with pytest.raises(InvalidRequirementError, match="checkpoint='soon'"):
        parse_line("--checkpoint soon")


def test_replicas_option():
    assert parse_line("--replicas 3").replicas == 3
    with pytest.raises(InvalidRequirementError, match="replicas='many'"):
        parse_line("--replicas many")


def test_invalid_requirement():
    with pytest.raises(InvalidRequirementError, match="cpu='lots'"):
        parse_line("--cpu lots")
    with pytest.raises(InvalidRequirementError, match="timeout='soon'"):
        parse_line("--timeout soon")
    with pytest.raises(InvalidRequirementError, match="retries=-1"):
        parse_line("--retries -1")


def test_help():
    text = format_help()
    assert text.startswith("usage: %%mesh [for NAME in ITEMS] [options]")
    assert "%%mesh for seed in range(8)" in text
    assert max(map(len, text.splitlines())) <= 110
    for option in ("--no-wait", "--keep", "--where", "--input", "--return", "--file", "--show-all", "--pool"):
        assert option in text
