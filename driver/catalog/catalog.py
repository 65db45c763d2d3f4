"""Answers queries about models, from the catalog's entries and the nodes' reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from computemesh.driver.catalog import rules
from computemesh.exceptions import RequestRejectedError
from computemesh.models.catalog import (
    UNREPORTED_PROBLEM,
    CatalogEntry,
    Download,
    EngineKind,
    ModelDetails,
    ModelPlacement,
    ModelState,
    ModelSummary,
    ModelSupport,
    NodeModel,
)
from computemesh.models.inference import ModelSettings
from computemesh.models.node import Node, NodeInfo
from computemesh.models.plans import Plan, PlanState
from computemesh.placement.filters import EligibilityLimits, unschedulable_reasons

UNREPORTED = ModelSupport(problem=UNREPORTED_PROBLEM)


@dataclass
class Catalog:
    """The known models. Updates replace the attributes, so other threads can read them.

    All model names are in the form that `normalize_name` returns.
    """

    entries: Mapping[str, CatalogEntry] = field(default_factory=dict)
    reports: Mapping[str, ModelSupport] = field(default_factory=dict)
    """The latest report of each node. It is kept while the node is offline."""
    plans: Mapping[str, Plan] = field(default_factory=dict)
    """The active plans, by model."""

    def get_support(self, node: str) -> ModelSupport:
        """Return the latest report of a node."""
        return self.reports.get(node, UNREPORTED)

    def resolve(self, name: str) -> ModelSettings:
        """Return the settings for a new job. Raise `RequestRejectedError` if the model is unknown or not allowed."""
        entry = self.entries.get(name, CatalogEntry(name))
        if not (settings := self._select_version(entry)).digest:
            raise RequestRejectedError(
                f"The mesh has no model {name}. Run `mesh models list`, or ask an administrator to run "
                f"`mesh models pull {name}`.",
                404,
            )
        if not entry.allowed:
            raise RequestRejectedError(
                f"The model {name} is not allowed. Ask an administrator to run `mesh models allow {name}`.", 403
            )
        return settings

    def explain_withdrawal(self, name: str, settings: ModelSettings) -> str:
        """Return an error if an administrator has made a job's model unusable since its submission."""
        if (entry := self.entries.get(name)) is None or not entry.allowed:
            return f"An administrator has removed or forbidden the model {name}. Run `mesh models list`."
        if settings.managed and entry.digest != settings.digest:
            return f"An administrator has replaced the model {name}. Submit a new job."
        return ""

    def explain_exclusion(self, name: str, settings: ModelSettings, info: NodeInfo, installing: bool = False) -> str:
        """See `rules.explain_exclusion`."""
        entry = self.entries.get(name, CatalogEntry(name))
        return rules.explain_exclusion(entry, settings, info, self.get_support(info.name), installing)

    def explain_prohibition(self, name: str, info: NodeInfo) -> str:
        """See `rules.explain_prohibition`."""
        return rules.explain_prohibition(self.entries.get(name, CatalogEntry(name)), info, self.get_support(info.name))

    def is_loaded(self, name: str, node: str) -> bool:
        """Return whether a node has a model in memory."""
        model = self.get_support(node).find(name)
        return model is not None and model.loaded

    def get_details(self, name: str, digest: str) -> ModelDetails | None:
        """Return the properties of a model that most of its nodes report, if any node has it."""
        found = Counter(model.details for model in self._list_copies(name) if model.digest == digest and model.details)
        return next((details for details, _ in found.most_common(1)), None)

    def list_installed(self, info: NodeInfo) -> list[CatalogEntry]:
        """Return the models that a node should install."""
        support = self.get_support(info.name)
        if support.engine is not EngineKind.MANAGED:
            return []
        targeted = (entry for entry in self.entries.values() if rules.includes(entry.installed, info))
        # A node keeps its models while it has a problem, such as an upgrade of Ollama.
        return [entry for entry in targeted if support.allowed is None or entry.name in support.allowed]

    def summarize(
        self, nodes: Sequence[Node], limits: EligibilityLimits, downloads: Mapping[str, Download]
    ) -> list[ModelSummary]:
        """Describe each model that the catalog, a download or one of `nodes` has, sorted by name."""
        external = (report for report in self.reports.values() if report.engine is EngineKind.EXTERNAL)
        names = {*self.entries, *downloads, *(model.name for report in external for model in report.models)}
        summaries = []
        for entry in (self.entries.get(name, CatalogEntry(name)) for name in sorted(names)):
            settings = self._select_version(entry)
            details = self.get_details(entry.name, settings.digest)
            size = entry.source.size if entry.source else details.size if details else 0
            context = details.limit_context(entry.context) if details else entry.context
            placements = tuple(filter(None, (self._locate(entry, settings, node, limits) for node in nodes)))
            fields = (entry.name, settings.digest, entry.origin, size, context, entry.installed, entry.allowed)
            summaries.append(ModelSummary(*fields, details, placements, downloads.get(entry.name)))
        return summaries

    def _locate(
        self, entry: CatalogEntry, settings: ModelSettings, node: Node, limits: EligibilityLimits
    ) -> ModelPlacement | None:
        plan = self.plans.get(entry.name)
        if plan and plan.state is PlanState.SERVING and any(member.node == node.name for member in plan.members):
            return ModelPlacement(node.name, ModelState.READY, plan.digest, loaded=True)
        support = self.get_support(node.name)
        model, targeted = support.find(entry.name), rules.includes(entry.installed, node.info)
        if model is None and not targeted:
            return None
        unavailable = next(iter(unschedulable_reasons(node, limits)), "")
        if support is UNREPORTED:
            return ModelPlacement(node.name, ModelState.WAITING, message=unavailable or support.problem)
        if refusal := rules.explain_refusal(entry, support):
            return ModelPlacement(node.name, ModelState.UNAVAILABLE, message=refusal)
        if support.engine is EngineKind.EXTERNAL and model is None:
            message = "uses its owner's Ollama server, to which only the owner can add models"
            return ModelPlacement(node.name, ModelState.UNAVAILABLE, message=message)
        if model is None or (support.engine is EngineKind.MANAGED and targeted and _is_outdated(model, entry)):
            return ModelPlacement(node.name, ModelState.WAITING, message=unavailable or "has not started to install it")
        reason = rules.explain_exclusion(entry, settings, node.info, support, installing=bool(unavailable))
        return ModelPlacement(node.name, model.state, model.digest, model.received, model.loaded, reason or unavailable)

    def _select_version(self, entry: CatalogEntry) -> ModelSettings:
        if entry.source is not None:
            return ModelSettings(entry.digest, entry.context)
        digests = Counter(model.digest for model in self._list_copies(entry.name, EngineKind.EXTERNAL))
        return ModelSettings(max(sorted(digests), key=digests.__getitem__, default=""), entry.context, managed=False)

    def _list_copies(self, name: str, engine: EngineKind | None = None) -> Iterable[NodeModel]:
        return filter(None, (item.find(name) for item in self.reports.values() if engine in (None, item.engine)))


def _is_outdated(model: NodeModel, entry: CatalogEntry) -> bool:
    return model.digest != entry.digest or (model.state is ModelState.FAILED and model.revision != entry.revision)
