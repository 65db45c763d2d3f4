"""Configuration defaults, overrides and validation."""

import os
import re
import subprocess
import sys

import dask.config
import pytest
import yaml
from distributed import Scheduler
from hypothesis import given
from hypothesis import strategies as st

import computemesh
from computemesh import config
from computemesh.exceptions import ConfigurationError
from computemesh.scheduler_plugin.plugin import MeshPlugin

SCHEMA = config._load_yaml("computemesh-schema.yaml")["properties"]["computemesh"]
DEFAULTS = config._load_yaml("computemesh.yaml")["computemesh"]


def walk(schema, defaults, prefix=""):
    """Yield each key with its schema and default."""
    assert list(schema["properties"]) == list(defaults)
    for name, child in schema["properties"].items():
        yield prefix + name, (child, defaults[name])
        if "properties" in child:
            yield from walk(child, defaults[name], f"{prefix}{name}.")


KEYS = dict(walk(SCHEMA, DEFAULTS))


def from_yaml(text):
    return dask.config.set(computemesh=yaml.safe_load(text))


def from_variable(key, text):
    name = key.upper().replace(".", "__").replace("-", "_")
    return dask.config.set(dask.config.collect_env({f"DASK_COMPUTEMESH__{name}": text}))


def run_cli(directory, text, *arguments):
    file = directory / "dask.yaml"
    file.write_text(text)
    environment = os.environ | {"DASK_CONFIG": str(file), "COMPUTEMESH_HOME": str(directory / "home")}
    command = [sys.executable, "-m", "computemesh", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("text", ["", "{}", "{driver: null, pools: null}"])
def test_defaults(text):
    with from_yaml(text):
        config.validate()
        assert config.get("driver.port") == 8790
        assert config.get("pools") == {}
        assert config.get_section("results") == {"replicas": 2, "max_size": "1 MB", "min_runtime": "100 ms"}


def test_override_keeps_rest_of_section():
    with from_variable("results.max-size", "2 kB"):
        assert config.get("results") == {"replicas": 2, "max-size": "2 kB", "min-runtime": "100 ms"}
        assert config.get_bytes("results.max-size") == 2000


def test_user_defined_names_keep_underscores():
    with from_yaml("savings: {gpus: {RTX_4090: 1}}"):
        assert config.get("savings")["gpus"] == {"RTX_4090": 1}


def test_getter_validates():
    with from_variable("driver.port", "many"), pytest.raises(ConfigurationError, match="driver.port is 'many'"):
        config.get("driver.port")


@pytest.mark.parametrize(
    ("value", "seconds"), [("10 min", 600), ("2h", 7200), ("5 minutes", 300), ("200 ms", 0.2), (3, 3)]
)
def test_duration(value, seconds):
    with dask.config.set({"computemesh.driver.heartbeat-interval": value}):
        assert config.get_seconds("driver.heartbeat-interval") == seconds


@pytest.mark.parametrize("key", KEYS)
def test_every_key_is_described_and_checked(key):
    schema, default = KEYS[key]
    assert schema["description"].endswith(".")
    with from_variable(key, str(default)):
        config.validate()
        assert config.get(key) == default
    for value in (float("nan"), float("inf"), -2, [[]], "no" if isinstance(default, bool) else True):
        with dask.config.set({f"computemesh.{key}": value}), pytest.raises(ConfigurationError, match=key):
            config.validate()


@pytest.mark.parametrize("source", ["yaml", "variable"])
@pytest.mark.parametrize(
    ("key", "text", "message"),
    [
        ("results.max-size", "lots", "a size such as"),
        ("results.max-size", "''", "a size such as"),
        ("results.max-size", "1e999 GB", "a size such as"),
        ("driver.heartbeat-interval", "0 s", "greater than 0 s"),
        ("driver.heartbeat-interval", "nan", "a duration such as"),
        ("driver.heartbeat-interval", "''", "a duration such as"),
        ("driver.heartbeat-interval", "minutes", "a duration such as"),
        ("checkpoints.url", "'foo://x'", "an fsspec protocol"),
        ("driver.certificate-lifetime", "9999999 days", "at most 100 years"),
        ("driver.dead-after", "-1", "at least 1"),
        ("driver.dead-after", "2", "suspected-after is 3, but must be at most computemesh.driver.dead-after (2)"),
        ("driver.port", "8791", "different from computemesh.driver.port"),
        ("driver.port", "65536", "at most 65535"),
        ("driver.port", "80.5", "an integer"),
        ("driver.sandbox", "0", "one of 'auto'"),
        ("driver.anounce", "false", "driver.anounce is not a known key. Did you mean 'announce'?"),
        ("drivers.port", "1", "Did you mean 'driver'?"),
        ("driver_port", "1", "two underscores"),
        ("tasks.color", "1", "Choose from executor, retries."),
        ("pools.night", "5", "a string"),
        ("scores.cpu", "abc", "a number"),
        ("savings.gpus.a100", "-1", "at least 0"),
        ("placement.max-candidates", "0", "at least 1"),
        ("placement.task-defaults.gpus", "1", "'gpus'"),
        ("agent.task-limits.read", "data", "an absolute path"),
        ("agent.task-limits.read", "['/data', 'data']", "read[1] is 'data'"),
        ("driver.allowed-networks", "office", "a network"),
        ("driver.allowed-networks", "['10.0.0.0/33']", "networks[0] is '10.0.0.0/33'"),
        ("agent.displays", "['0']", "an X display"),
    ],
)
def test_invalid_setting(source, key, text, message):
    document = "{" + key.replace(".", ": {") + f": {text}" + "}" * (key.count(".") + 1)
    with (
        from_yaml(document) if source == "yaml" else from_variable(key, text),
        pytest.raises(ConfigurationError, match=re.escape(message)) as error,
    ):
        config.validate()
    assert len(str(error.value).splitlines()) == 2


@pytest.mark.parametrize(
    "text",
    [
        "agent: {sandbox: off}",
        "driver: {port: 0, scheduler-port: 0}",
        "notebook: {progress-after: -1}",
        "log-level: DEBUG",
        "checkpoints: {url: 'simplecache::s3://bucket/path'}",
    ],
)
def test_valid_setting(text):
    with from_yaml(text):
        config.validate()


SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text("019.e- smB/:")


@given(st.sampled_from(list(KEYS)), SCALARS | st.lists(SCALARS) | st.dictionaries(SCALARS, SCALARS))
def test_error_always_names_key(key, value):
    message = key
    with dask.config.set({f"computemesh.{key}": value}):
        try:
            config.validate()
        except ConfigurationError as error:
            message = str(error)
    assert key in message


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("up", ["driver.anounce", "scores.cpu", "pools.a", "pools.b", "sites.c"]),
        ("join", ["driver.anounce", "scores.cpu"]),
        ("join --install-service", ["driver.anounce", "scores.cpu"]),
    ],
)
def test_start_reports_all_problems(tmp_path, command, keys):
    text = "computemesh: {driver: {anounce: no}, scores: {cpu: abc}, pools: {a: '>', b: '<'}, sites: {c: x}}"
    result = run_cli(tmp_path, text, *command.split())
    assert result.returncode == 1
    assert re.findall(r"computemesh\.(\w+\.\w+)", result.stderr) == keys
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize("command", ["up", "join"])
def test_malformed_file(tmp_path, command):
    result = run_cli(tmp_path, "computemesh: [", command)
    assert result.stderr.startswith("Error: Cannot load the Dask configuration")
    assert "dask.yaml" in result.stderr


@pytest.mark.parametrize("name", ["connect", "LocalMesh"])
def test_client_validates(name):
    with from_variable("scores.cpu", "abc"), pytest.raises(ConfigurationError, match="scores.cpu"):
        getattr(computemesh, name)()


async def test_plugin_validates():
    async with Scheduler(protocol="inproc", dashboard_address="127.0.0.1:0") as scheduler:
        handlers = dict(scheduler.handlers)
        with from_variable("results.replica", "1"), pytest.raises(ConfigurationError, match="'replicas'"):
            await MeshPlugin().start(scheduler)
        assert scheduler.handlers == handlers
