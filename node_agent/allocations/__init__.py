"""Allocations: the shares of this node that the driver grants to clusters. Each runs one sandboxed worker."""
