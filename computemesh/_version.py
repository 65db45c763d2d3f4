"""The package version. Modules import it from here, because the top-level package depends on them."""

__version__ = "0.1.0"
