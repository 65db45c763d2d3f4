"""Chaos testing: inject faults into a temporary mesh while it runs workloads with known results.

`session.run_chaos` is the entry point of ``mesh chaos``. This package uses the mesh as a client and imports no
component.
"""
