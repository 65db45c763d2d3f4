"""Namespaces for migratable task processes."""
