"""Gives the tasks of an allocation access to the files of its client."""
