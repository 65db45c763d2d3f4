"""Run the ``mesh`` command as ``python -m computemesh``."""

from computemesh.cli import main

if __name__ == "__main__":
    main()
