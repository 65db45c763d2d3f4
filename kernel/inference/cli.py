"""The ``mesh models`` and ``mesh generate`` commands."""

from __future__ import annotations

import click


@click.group()
def models() -> None:
    """List and manage the mesh's language models."""
