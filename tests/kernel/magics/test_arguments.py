"""The line of %%mesh is understood, or refused with what is wrong."""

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
    found = parse_line(line)
    assert (found.target, found.items) == (target, items)


def test_options():
    found = parse_line("for x in y -o out --retries 2 --timeout '5 min' --ram 8GB --packages torch>=2 xgboost")
    assert (found.output, found.retries, found.timeout) == ("out", 2, 300)
    assert found.requirement.ram == 8_000_000_000
    assert found.requirement.packages == ("torch>=2", "xgboost")
    assert parse_line("--progress-after -1").progress_after == -1


@pytest.mark.parametrize(
    ("line", "said"),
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
def test_a_bad_line_names_what_is_wrong(line, said):
    with pytest.raises(InvalidCellError, match=said.replace("[", r"\[").replace("(", r"\(").replace(")", r"\)")):
        parse_line(line)


def test_more_options():
    found = parse_line(
        "--no-wait --keep --where 'ram > 32' --input a b,c --return none --max-output-lines 5 --file x.csv data"
    )
    assert (found.no_wait, found.keep, found.where) == (True, True, "ram > 32")
    assert (found.inputs, found.returns, found.max_output_lines) == (("a", "b", "c"), (), 5)
    assert found.files == ("x.csv", "data")
    assert parse_line("--show-all").max_output_lines == -1
    plain = parse_line("")
    assert (plain.inputs, plain.returns, plain.max_output_lines) == (None, None, None)
    assert parse_line("for x in y --where \"ram > 32 and site == 'berlin'\"").where == "ram > 32 and site == 'berlin'"


def test_checkpoints_are_asked_for_without_a_value_and_images_with_a_time():
    assert parse_line("--checkpoint for x in items").checkpoint is True
    assert parse_line("for x in items --checkpoint --cpu 2").checkpoint is True
    assert not parse_line("for x in items").checkpoint
    assert parse_line("--checkpoint 5min for x in items").checkpoint == 300
    assert parse_line("--checkpoint auto").checkpoint == "auto"
    with pytest.raises(InvalidRequirementError, match="checkpoint='soon'"):
        parse_line("--checkpoint soon")


def test_replicas_are_a_number_of_machines():
    assert parse_line("--replicas 3").replicas == 3
    with pytest.raises(InvalidRequirementError, match="replicas='many'"):
        parse_line("--replicas many")


def test_a_bad_requirement_names_the_value():
    with pytest.raises(InvalidRequirementError, match="cpu='lots'"):
        parse_line("--cpu lots")
    with pytest.raises(InvalidRequirementError, match="timeout='soon'"):
        parse_line("--timeout soon")
    with pytest.raises(InvalidRequirementError, match="retries=-1"):
        parse_line("--retries -1")


def test_help_reads_well():
    text = format_help()
    assert text.startswith("usage: %%mesh [for NAME in ITEMS] [options]")
    assert "%%mesh for seed in range(8)" in text
    assert max(map(len, text.splitlines())) <= 110
    for option in ("--no-wait", "--keep", "--where", "--input", "--return", "--file", "--show-all", "--pool"):
        assert option in text
