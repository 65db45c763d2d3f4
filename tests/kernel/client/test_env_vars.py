"""Selecting and validating the environment variables for tasks."""

from __future__ import annotations

import dask
import pytest
from distributed.protocol.serialize import ToPickle

from computemesh.environments.forwarding import EnvForwarding, parse_variables, redact
from computemesh.exceptions import ConfigurationError
from computemesh.runtime.env_vars import EnvVars

ENVIRONMENT = {"AWS_KEY": "a", "AWS_REGION": "b", "HOME": "/home/ann", "COMPUTEMESH_HOME": "/mesh"}


@pytest.mark.parametrize("variables", ["AWS_*", "*", ["AWS_KEY", "AWS_REGION"], {"AWS_KEY": "a", "AWS_REGION": "b"}])
def test_parse(variables):
    assert parse_variables(variables, ENVIRONMENT) == {"AWS_KEY": "a", "AWS_REGION": "b"}


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        (["GCS_*"], "no environment variable GCS_"),
        (["TOKEN=hunter2"], "Invalid name"),
        ({"TOKEN": b"hunter2"}, "type bytes for TOKEN"),
        ({"TOKEN": "hunter2\0"}, "null characters"),
        ({"HOME": "hunter2"}, "Cannot set HOME"),
    ],
)
def test_error_omits_value(variables, message):
    with pytest.raises(ConfigurationError, match=message) as error:
        parse_variables(variables, ENVIRONMENT)
    assert "hunter2" not in str(error.value)


def test_forwarding_follows_process(monkeypatch):
    forwarding = EnvForwarding()
    monkeypatch.setenv("LAB_TOKEN", "first-token")
    assert forwarding.collect() == {}
    with dask.config.set({"computemesh.notebook.env-vars": ["LAB_*"]}):
        assert forwarding.collect() == {"LAB_TOKEN": "first-token"}
        monkeypatch.delenv("LAB_TOKEN")
        assert forwarding.collect() == {"LAB_TOKEN": None}
    assert redact("use('first-token')") == "use('***')"


def test_message_hides_values():
    assert "hunter2" not in str({"variables": ToPickle(EnvVars({"TOKEN": "hunter2"}))})
