"""Run the ``mesh`` command as ``python -m computemesh``."""

from computemesh.cli import main

main()
