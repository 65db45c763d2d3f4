"""Shares the directories of a notebook with its cluster."""
