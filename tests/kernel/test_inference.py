"""The parts of the model commands and functions that need no engine."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

import computemesh as mesh
from computemesh.exceptions import ConfigurationError, InvalidJobError
from computemesh.kernel.batch.payloads import parse_payloads
from computemesh.kernel.cli import commands
from computemesh.kernel.inference import jobs, terminal
from computemesh.kernel.inference.sources import list_model_files
from computemesh.kernel.inference.texts import read_texts
from computemesh.models.catalog import UNREPORTED_PROBLEM, ModelPlacement, ModelState, ModelSummary
from computemesh.models.inference import Answer

SAFETENSORS = b"\2\0\0\0\0\0\0\0{}"


@pytest.mark.parametrize(
    ("texts", "message"),
    [
        (["a", None, "", " "], "positions 1, 2, 3"),
        (pd.Series(["a", np.nan], index=["x", "y"]), "label 'y'"),
        (pd.Series(["a", pd.NA], index=[7, 3], dtype="string"), "label 3"),
        (["\ud800"], "position 0"),
        ("", "position 0"),
        (pd.DataFrame({"a": ["b"]}), "DataFrame"),
        (np.array([["a"]]), "ndarray"),
        ({"a": "b"}, "dict"),
        ({"a"}, "set"),
        (None, "NoneType"),
    ],
)
def test_invalid_texts(texts, message):
    for function in (mesh.generate, mesh.embed):
        with pytest.raises(InvalidJobError, match=message):
            function("smol", texts)


@pytest.mark.parametrize("option", [{"temperature": float("nan")}, {"max_tokens": 0}, {"seed": object()}, {"cpu": 2}])
def test_invalid_options(option):
    with pytest.raises(InvalidJobError):
        mesh.generate("smol", ["a"], **option)


@pytest.mark.parametrize("function", [mesh.generate, mesh.embed])
def test_argument_mistakes(function):
    with pytest.raises(InvalidJobError, match="name as the first argument"):
        function(["a"], "smol")
    with pytest.raises(InvalidJobError, match=r"Unknown option 'retry'.* retries,"):
        function("smol", ["a"], retry=1)


def test_empty_input():
    empty = pd.Series([], name="text", dtype=object)
    assert mesh.generate("smol", iter(()), max_tokens=np.int64(3)) == []
    pd.testing.assert_series_equal(mesh.generate("smol", empty), empty)
    assert mesh.embed("smol", []).shape == mesh.embed("smol", empty).shape == (0, 0)


def test_series_with_label_columns():
    assert read_texts(pd.Series({"rows": "a", "columns": "b"}), "texts").items == ["a", "b"]


def test_alignment():
    texts = read_texts(pd.Series(["a", "b", "c"], index=[2, 2, 0], name="text"), "texts")
    expected = pd.Series(["x", None, "z"], index=[2, 2, 0], name="text")
    pd.testing.assert_series_equal(texts.align_answers(["x", None, "z"]), expected)
    frame = texts.align_vectors([None, np.ones(2, np.float32), np.zeros(2, np.float32)])
    pd.testing.assert_frame_equal(frame, pd.DataFrame([[np.nan] * 2, [1, 1], [0, 0]], [2, 2, 0], dtype="float32"))
    assert [type(item) for item in read_texts(np.array(["a"]), "texts").items] == [str]


@pytest.mark.parametrize(
    ("reason", "text", "max_tokens", "expected"),
    [
        ("stop", "a", None, False),
        ("length", "a", 5, False),
        ("length", "a", None, True),
        ("length", "a", 9, True),
        ("length", "", 5, True),
    ],
)
def test_unexpected_cutoff(reason, text, max_tokens, expected):
    answer = Answer(text=text, finish_reason=reason, prompt_tokens=1, completion_tokens=5)
    assert jobs.is_cut_unexpectedly(answer, max_tokens) is expected


def test_payload_defaults():
    messages = [{"role": "system", "content": "own"}, {"role": "user", "content": "c"}]
    lines = "\n".join(map(json.dumps, ["a\n", {"prompt": "b", "temperature": 1}, {"messages": messages}]))
    payloads = parse_payloads(lines.encode(), "file", string_field="prompt")
    assert list(map(json.loads, jobs.add_defaults(payloads, {"temperature": 0, "system": "s", "seed": None}))) == [
        {"prompt": "a\n", "temperature": 0, "system": "s"},
        {"prompt": "b", "temperature": 1, "system": "s"},
        {"messages": messages, "temperature": 0},
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("submit --model smol", "needs --payloads"),
        ("submit --model smol --payloads - run.py", "a script"),
        ("submit --model smol --payloads - --image x", "with --image"),
        ("submit --shell true --temperature 0", "--temperature needs --model"),
        ("models pull smol --pool a --node b", "either --pool or --node"),
        ("generate smol -", "prompt is empty"),
        ("generate 'Why is the sky blue?'", "Invalid model name"),
    ],
)
def test_usage_errors(arguments, message):
    result = CliRunner().invoke(commands, arguments)
    assert result.exit_code == 2
    assert message in result.output


def test_generate_imports_stay_light(tmp_path):
    command = [sys.executable, "-X", "importtime", "-m", "computemesh", "generate", "smol", "Hi", "--home", tmp_path]
    log = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60).stderr
    modules = {line.rpartition("|")[2].strip() for line in log.splitlines()}
    assert "computemesh.net.model_client" in modules
    assert not modules & {"distributed", "numpy", "pandas", "rich", "sqlalchemy"}


def write_files(directory: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def test_hugging_face_cache(tmp_path):
    needed = ["1_Pooling/config.json", "config.json", "model.safetensors", "tokenizer.model"]
    others = ["README.md", "consolidated.safetensors", "pytorch_model.bin", "onnx/model.onnx", ".cache/config.json"]
    write_files(tmp_path, {"refs/main": b"abc\n", "blobs/1": SAFETENSORS})
    for name in (*needed, *others):
        (link := tmp_path / "snapshots" / "abc" / name).parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(tmp_path / "blobs" / "1")
    assert list(list_model_files(tmp_path)) == needed


@pytest.mark.parametrize(
    ("files", "path", "message"),
    [
        ({"a.gguf": b"<html>"}, "a.gguf", "not a GGUF file"),
        ({"a-00001-of-00002.gguf": b"GGUF"}, "a-00001-of-00002.gguf", "one part"),
        ({"a.gguf": b"GGUF"}, ".", "such as .*a.gguf"),
        ({"config.json": b"{}", "model.safetensors": b"version https://git-lfs"}, ".", "git lfs pull"),
        ({"config.json": b"{}", "model-00001-of-00002.safetensors": SAFETENSORS}, ".", "1 of 2"),
    ],
)
def test_invalid_model_files(tmp_path, files, path, message):
    write_files(tmp_path, files)
    with pytest.raises(ConfigurationError, match=message):
        list_model_files(tmp_path / path)


def summarize(**nodes: tuple[str, str]) -> ModelSummary:
    placements = tuple(ModelPlacement(name, ModelState(state), message=text) for name, (state, text) in nodes.items())
    return ModelSummary("smol", "", "", 1, 4096, (), (), None, placements)


def test_awaited_nodes():
    model = summarize(
        a=("installing", ""), b=("waiting", "is dead"), c=("waiting", UNREPORTED_PROBLEM), d=("ready", "")
    )
    assert [item.node for item in terminal.list_awaited(model, "acd", unreported=True)] == ["a", "c"]
    assert [item.node for item in terminal.list_awaited(model, "acd", unreported=False)] == ["a"]


@pytest.mark.parametrize(
    ("nodes", "error"),
    [
        ({"a": ("ready", ""), "b": ("unavailable", "has no Ollama")}, ""),
        ({"offline": ("waiting", "is dead"), "b": ("unavailable", "has no Ollama")}, ""),
        ({"a": ("ready", ""), "b": ("failed", "could not install")}, "The installation failed on b"),
        ({"a": ("ready", "lacks memory"), "b": ("unavailable", "has no Ollama")}, "No node can run smol"),
    ],
)
def test_installation_outcome(nodes, error):
    assert terminal.explain_failure(summarize(**nodes), {"a", "b"}).partition(".")[0] == error
