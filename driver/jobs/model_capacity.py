"""The limits that apply only to model tasks: each engine's concurrency and memory, and the allowlists."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from computemesh.driver.catalog import rules
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs.model import ActiveJob
from computemesh.models.batch import ExecutorKind
from computemesh.models.inference import ModelSettings
from computemesh.models.node import NodeInfo


class ModelCapacity:
    """Counts the model tasks on each node, for one round of allocation or of claims."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._running: defaultdict[str, list[tuple[str, ModelSettings]]] = defaultdict(list)
        self._reserved: Counter[str] = Counter()
        """The memory of the members of plans."""
        self._draining: set[str] = set()
        """Nodes that take no model task in this round, so that a waiting model gets their memory."""

    def add(self, job: ActiveJob, node: str) -> None:
        """Count a running task of any kind of job."""
        if job.spec.model is not None:
            self._running[node].append((job.spec.command, job.spec.model))
        elif job.spec.executor is ExecutorKind.MEMBER:
            self._reserved[node] += job.spec.requirement.ram

    def count_free(self, node: str) -> int:
        """Return the number of further requests that a node's engine takes."""
        return max(0, self._catalog.get_support(node).parallel - len(self._running[node]))

    def admit(self, job: ActiveJob, info: NodeInfo) -> bool:
        """Return whether a node can take a task of any kind of job now. This is the second check of the allowlist."""
        name, settings, node = job.spec.command, job.spec.model, info.name
        if settings is None:
            return True
        if not self.count_free(node) or node in self._draining or self._catalog.explain_exclusion(name, settings, info):
            return False
        if not self._fits([*self._running[node], (name, settings)], info):
            self._draining.add(node)
        return node not in self._draining

    def list_occupied(self, name: str, settings: ModelSettings, nodes: Iterable[NodeInfo]) -> set[str]:
        """Return the `nodes` on which members leave too little memory for a model. Members do not finish."""
        return {info.name for info in nodes if self._reserved[info.name] and not self._fits([(name, settings)], info)}

    def _fits(self, models: Iterable[tuple[str, ModelSettings]], info: NodeInfo) -> bool:
        needed = rules.estimate_memory(self._catalog.get_support(info.name), models)
        return needed <= rules.get_memory(info) - self._reserved[info.name]

    def select_loaded(self, job: ActiveJob, nodes: Iterable[str]) -> frozenset[str]:
        """Return the `nodes` that have a job's model loaded, if they can start all of its pending tasks at once."""
        name = job.spec.command
        loaded = frozenset(
            node
            for node in nodes
            if self._catalog.is_loaded(name, node) or any(other == name for other, _ in self._running[node])
        )
        return loaded if sum(map(self.count_free, loaded)) >= job.counts.pending else frozenset()
