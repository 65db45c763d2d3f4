"""Backs up a mesh, restores it, and moves it to another database or file store."""
