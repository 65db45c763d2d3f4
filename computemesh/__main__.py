"""``python -m computemesh``: the ``mesh`` command, where scripts are not on the PATH."""

from computemesh.cli import main

main()
