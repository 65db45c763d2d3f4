# Each target calls bootstrap.py, which also works without make. Pass further arguments as ARGS="-k cancel".
PYTHON ?= python3
TIERS = test-e2e test-packaging test-browser test-models test-netns test-workspace test-criu test-ha test-chaos test-dask-newest
COMMANDS = install demo docs test test-all test-components $(TIERS) benchmarks lock

.PHONY: help criu clean $(COMMANDS)

help:
	@echo "make install      Install into .venv"
	@echo "make demo         Run a model search on three local nodes, and kill one of them"
	@echo "make docs         Build the documentation into build/docs"
	@echo "make test         Lint, check types and run the default tests (no root needed)"
	@echo "make test-all     Also run every tier (installs system packages as root)"
	@echo "make test-TIER    Run one tier: $(TIERS:test-%=%)"
	@echo "make criu         Install CRIU for live migration (as root)"
	@echo "make benchmarks   Run every benchmark at full length (as root)"
	@echo "make lock         Update requirements.lock from pyproject.toml"
	@echo "make clean        Remove the environment and build files"

$(COMMANDS):
	@$(PYTHON) bootstrap.py $@ $(ARGS)

criu: install
	@.venv/bin/python -m computemesh.testing.migration_service doctor --install

clean:
	rm -rf .venv .demo build *.egg-info
