"""The OpenAI-compatible API, with the official client and real models."""

from __future__ import annotations

import json
import math
import os
import ssl
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import openai
import pydantic
import pytest
from openai.lib.streaming.chat import ChatCompletionStreamState

from computemesh.models.batch import JobFile
from computemesh.models.catalog import ImportRequest, ModelSource
from computemesh.storage.content import hash_content
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.engines import Engines
from computemesh.testing.ports import reserved_port
from tests.system.lab import create_ui_certificate
from tests.system.models import CHAT, PRICE, ModelUser, add_user, get_admin, hash_file, start_model_mesh

pytestmark = pytest.mark.models
EMBEDDING = "hf.co/org/minilm:f16"
FRANCE = {
    "model": CHAT,
    "messages": [{"role": "user", "content": "What is the capital of France?"}],
    "temperature": 0,
    "max_completion_tokens": 12,
}
# The schema keeps the model from ending its answer before the test has interrupted it.
ENDLESS = {
    **FRANCE,
    "max_completion_tokens": 3000,
    "response_format": {
        "type": "json_schema",
        "json_schema": {"name": "list", "schema": {"type": "array", "items": {"type": "integer"}, "minItems": 900}},
    },
}
TOOL_TEMPLATE = """{{ if .Tools }}<|im_start|>system
Functions: {{ range .Tools }}{{ .Function }}{{ end }}<|im_end|>
{{ end }}{{ range .Messages }}<|im_start|>{{ .Role }}
{{ .Content }}{{ if .ToolCalls }}{{ range .ToolCalls -}}
{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}{{ end }}{{ end }}<|im_end|>
{{ end }}<|im_start|>assistant
"""


@dataclass
class Caller:
    user: ModelUser
    home: Path
    client: openai.OpenAI


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, engines: Engines) -> Iterator[MeshHarness]:
    with start_model_mesh(tmp_path_factory.mktemp("mesh"), engines, "desk") as cluster:
        get_admin(cluster).add_model(EMBEDDING, engines.embedding_gguf)
        get_admin(cluster).wait_for_model(EMBEDDING, "desk")
        yield cluster


@pytest.fixture
def ada(mesh: MeshHarness, request: pytest.FixtureRequest) -> Iterator[Caller]:
    user = add_user(mesh, f"ada-{hash_content(request.node.name.encode())[:6]}")
    with connect(mesh.get_home(user.name)) as client:
        yield Caller(user, mesh.get_home(user.name), client)


def create_key(home: Path, *options: str) -> dict[str, str]:
    return json.loads(run_cli("api-keys", "create", "--json", "--home", str(home), *options).stdout)["environment"]


def connect(home: Path, *options: str) -> openai.OpenAI:
    variables = create_key(home, *options)
    context = ssl.create_default_context(cafile=variables["SSL_CERT_FILE"])
    return openai.OpenAI(
        base_url=variables["OPENAI_BASE_URL"],
        api_key=variables["OPENAI_API_KEY"],
        http_client=openai.DefaultHttpxClient(verify=context, trust_env=False),
    )


def test_printed_variables_work(ada: Caller, tmp_path: Path) -> None:
    """The credentials come from the environment, so their files are deleted when the command exits."""
    credentials = run_cli("credentials", "export", "--home", str(ada.home)).stdout
    script = 'eval "$("$0" -m computemesh api-keys create)" && "$0" -c "$1"'
    program = "import openai; print(*(model.id for model in openai.OpenAI().models.list()))"
    variables = {"PATH": os.defpath, "COMPUTEMESH_HOME": str(tmp_path), "COMPUTEMESH_CREDENTIALS": credentials}
    command = ["sh", "-c", script, sys.executable, program]
    result = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)
    assert {CHAT, EMBEDDING} <= set(result.stdout.split()), result.stderr


def test_chat(ada: Caller) -> None:
    whole = ada.client.chat.completions.create(**FRANCE, user="someone", store=False)
    type(whole).model_validate(whole.to_dict())
    assert "Paris" in (text := whole.choices[0].message.content)
    *chunks, last = ada.client.chat.completions.create(**FRANCE, stream=True, stream_options={"include_usage": True})
    for chunk in (*chunks, last):
        type(chunk).model_validate(chunk.to_dict())
    assert len(chunks) > 4
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == text
    assert (chunks[-1].choices[0].finish_reason, last.usage) == (whole.choices[0].finish_reason, whole.usage)
    stopped = ada.client.chat.completions.create(**FRANCE, stop="Paris")
    assert stopped.choices[0].message.content.strip() == text.partition("Paris")[0].strip()
    assert ada.user.settle() == 3 * PRICE


def test_seed(ada: Caller) -> None:
    request = {**FRANCE, "messages": [{"role": "user", "content": "Write a poem."}], "temperature": 1.5}
    first, again, other = (
        ada.client.chat.completions.create(**request, seed=seed).choices[0].message.content
        for seed in (7, 7, 2**40 + 8)
    )
    assert first == again != other


def test_structured_output(ada: Caller) -> None:
    class Verdict(pydantic.BaseModel):
        large: bool

    answer = ada.client.chat.completions.parse(**FRANCE | {"max_completion_tokens": 40}, response_format=Verdict)
    assert isinstance(answer.choices[0].message.parsed, Verdict)


def test_tool_calls(mesh: MeshHarness, ada: Caller, engines: Engines) -> None:
    """The small model was not trained to call tools, so a schema makes it write the call."""
    file = JobFile(engines.gguf.name, hash_file(engines.gguf), engines.gguf.stat().st_size)
    source, admin = ModelSource((file,), settings={"template": TOOL_TEMPLATE}), get_admin(mesh)
    admin.models.import_model(ImportRequest(name="caller", source=source), {file.sha256: engines.gguf})
    admin.wait_for_model("caller", "desk")
    parameters = {"type": "object", "properties": {"city": {"type": "string", "enum": ["Paris"]}}, "required": ["city"]}
    fields = {"name": {"enum": ["locate"]}, "arguments": parameters}
    schema = {"name": "call", "schema": {"type": "object", "properties": fields, "required": list(fields)}}
    tools = [{"type": "function", "function": {"name": "locate", "parameters": parameters}}]
    request = {**FRANCE, "model": "caller", "max_completion_tokens": 60, "tools": tools}
    forced = {**request, "response_format": {"type": "json_schema", "json_schema": schema}}
    whole = ada.client.chat.completions.create(**forced)
    state = ChatCompletionStreamState()
    for chunk in ada.client.chat.completions.create(**forced, stream=True):
        state.handle_chunk(chunk)
    for [choice] in (whole.choices, state.get_final_completion().choices):
        [call] = choice.message.tool_calls
        assert (choice.finish_reason, call.function.name) == ("tool_calls", "locate")
        assert json.loads(call.function.arguments) == {"city": "Paris"}
    message = whole.choices[0].message
    result = {"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": "In France"}
    request |= {"messages": [*FRANCE["messages"], message, result], "max_completion_tokens": 2}
    assert ada.client.chat.completions.create(**request).usage.prompt_tokens > whole.usage.prompt_tokens + 10


def test_embeddings(ada: Caller) -> None:
    assert ada.client.models.retrieve(EMBEDDING).id == EMBEDDING
    texts = [f"a cat number {number}" for number in range(17)] + ["income tax"]
    response = ada.client.embeddings.create(model=EMBEDDING, input=texts)
    [tax] = ada.client.embeddings.create(model=EMBEDDING, input="income tax", encoding_format="float").data
    assert [item.index for item in response.data if math.dist(item.embedding, tax.embedding) < 0.01] == [17]
    with pytest.raises(openai.BadRequestError) as caught:
        ada.client.embeddings.create(model=EMBEDDING, input=[*texts, "word " * 2000])
    assert caught.value.code == "context_length_exceeded"
    assert ada.user.settle() == 3 * PRICE


def test_errors(mesh: MeshHarness, ada: Caller) -> None:
    def check(client: openai.OpenAI, kind: type[openai.APIStatusError], code: str | None, **changes: object) -> None:
        for stream in (False, True):
            with pytest.raises(openai.APIError) as caught:
                list(client.chat.completions.create(**FRANCE | changes, stream=stream))
            assert caught.value.code == code
            assert "zebra" not in caught.value.message
            # A stream has no status for the error if a keepalive was sent while the model was loading.
            assert stream or type(caught.value) is kind
            assert caught.value.request.headers["x-stainless-retry-count"] == "0"

    long = [{"role": "user", "content": "zebra " * 6000}]
    check(ada.client, openai.BadRequestError, "context_length_exceeded", messages=long)
    check(ada.client, openai.BadRequestError, "unsupported_parameter", n=2)
    check(ada.client, openai.NotFoundError, "model_not_found", model="gpt-4o")
    check(ada.client.with_options(api_key="wrong"), openai.AuthenticationError, "invalid_api_key")
    with connect(ada.home, "--pool", "elsewhere") as client:
        check(client, openai.UnprocessableEntityError, None)
    mesh.login("poor")
    with connect(mesh.get_home("poor")) as client:
        check(client, openai.RateLimitError, "insufficient_quota")
    assert ada.user.settle() == 0
    assert not any("zebra" in log.read_text() for log in mesh.home.glob("logs/*.log"))


def test_disconnect_refunds(ada: Caller) -> None:
    with ada.client.chat.completions.create(**ENDLESS, stream=True) as stream:
        next(chunk for chunk in stream if chunk.choices[0].delta.content)
    with pytest.raises(openai.APITimeoutError):
        ada.client.with_options(timeout=1, max_retries=0).chat.completions.create(**ENDLESS)
    wait_for(lambda: not ada.user.list_jobs(), "the cancellations")
    assert ada.user.settle() == 0


def test_revocation_ends_stream(ada: Caller) -> None:
    [key] = ada.user.models.driver.get("/v1/api-keys")
    with ada.client.chat.completions.create(**ENDLESS, stream=True) as stream:
        next(chunk for chunk in stream if chunk.choices[0].delta.content)
        ada.user.models.driver.delete(f"/v1/api-keys/{key['id']}")
        with pytest.raises(openai.APIError, match="was revoked"):
            list(stream)
    assert ada.user.settle() == 0


def test_dashboard_port(tmp_path: Path) -> None:
    with reserved_port() as port, MeshHarness(tmp_path / "mesh") as mesh:
        mesh.start_driver(*create_ui_certificate(tmp_path, port))
        mesh.login("ada")
        variables = create_key(mesh.get_home("ada"))
        key = variables.pop("OPENAI_API_KEY")
        assert variables == {"OPENAI_BASE_URL": f"https://localhost:{port}/v1"}
        context = ssl.create_default_context(cafile=tmp_path / "authority.crt")
        with openai.DefaultHttpxClient(verify=context, trust_env=False) as http:
            client = openai.OpenAI(base_url=variables["OPENAI_BASE_URL"], api_key=key, http_client=http)
            assert client.models.list().data == []
