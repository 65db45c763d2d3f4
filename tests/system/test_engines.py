"""The installed engines and models work without a mesh."""

from __future__ import annotations

import subprocess

import numpy as np
import openai
import pytest

from computemesh.testing.engines import serve_ollama

pytestmark = pytest.mark.models


def test_ollama_serves_both_models(engines, tmp_path):
    with serve_ollama(engines, tmp_path) as address, openai.OpenAI(base_url=f"{address}/v1", api_key="-") as client:
        for name, path in (("chat", engines.gguf), ("embedding", engines.embedding_gguf)):
            (tmp_path / "Modelfile").write_text(f"FROM {path}\nPARAMETER num_thread 1\n")
            environment = {"OLLAMA_HOST": address, "HOME": str(tmp_path)}
            subprocess.run([engines.ollama, "create", name], cwd=tmp_path, env=environment, check=True)
        messages = [{"role": "user", "content": "What is the capital of France?"}]
        [choice] = client.chat.completions.create(model="chat", messages=messages, temperature=0).choices
        embeddings = client.embeddings.create(model="embedding", input=["a cat", "a kitten", "tax law"]).data
    assert "Paris" in choice.message.content
    assert choice.finish_reason == "stop"
    cat, kitten, law = (np.array(item.embedding) for item in embeddings)
    assert cat @ kitten > cat @ law + 0.3


@pytest.mark.parametrize("program", ["llama-server", "rpc-server"])
def test_rpc_backend_needs_no_variables(engines, program):
    # Only the RPC backend reports these unusable addresses.
    arguments, message = {
        "llama-server": (["--rpc", "127.0.0.1:1", "--list-devices"], "Failed to connect to 127.0.0.1:1"),
        "rpc-server": (["--device", "CPU", "--host", "192.0.2.1"], "Failed to create server socket"),
    }[program]
    environment = {"PATH": str(engines.bin_directory)}
    result = subprocess.run([program, *arguments], env=environment, capture_output=True, text=True)
    assert message in result.stdout + result.stderr
