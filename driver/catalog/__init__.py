"""The catalog of language models: their files, the nodes that install them, and the allowlist."""
