"""The agent's log."""

import logging

from computemesh.node_agent.logs import configure_agent_logging


def test_control_characters_are_escaped(tmp_path, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.root, "level", logging.root.level)
    configure_agent_logging(tmp_path, on_stderr=False)
    logging.getLogger("computemesh").warning("The worker failed: %s", "\x1b]0;title\x07\nforged")
    logging.root.handlers[0].close()
    assert (tmp_path / "agent.log").read_text().endswith(r"failed: \x1b]0;title\x07\nforged" + "\n")
