"""The commands and the job helpers for language models."""
