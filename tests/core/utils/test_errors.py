"""Suppressed exceptions appear in the debug log."""

import logging

import pytest

from computemesh.utils.errors import log_and_suppress


def test_suppressed_error_is_logged(caplog):
    with caplog.at_level(logging.DEBUG), log_and_suppress(OSError):
        raise FileNotFoundError("settings.toml")
    (record,) = (record for record in caplog.records if record.name == __name__)
    assert record.levelno == logging.DEBUG
    assert record.getMessage() == "Ignored FileNotFoundError in test_suppressed_error_is_logged"
    assert "settings.toml" in caplog.text


def test_other_errors_propagate():
    with pytest.raises(ValueError, match="many"), log_and_suppress(OSError):
        int("many")
