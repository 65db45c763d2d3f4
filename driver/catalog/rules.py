"""Pure decisions of the catalog: which nodes install a model, and which nodes can answer its requests."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from computemesh.models.catalog import (
    ENGINE_OVERHEAD,
    CatalogEntry,
    EngineKind,
    ModelState,
    ModelSupport,
    NodeModel,
    Rule,
    Target,
)
from computemesh.models.inference import ModelSettings
from computemesh.models.node import NodeInfo
from computemesh.utils.formatting import format_size


def add_rule(rules: Sequence[Rule], rule: Rule) -> tuple[Rule, ...]:
    """Return `rules` with a new last rule. A rule for the whole mesh replaces all others.

    Examples
    --------
    >>> add_rule([Rule(Target(node="desk"), include=True)], Rule(Target(), include=False))
    ()
    """
    kept = [old for old in rules if rule.target not in (old.target, Target())]
    return (*kept, rule) if any(item.include for item in (*kept, rule)) else ()


def includes(rules: Sequence[Rule], info: NodeInfo) -> bool:
    """Return whether the last rule that matches a node includes it."""
    for rule in reversed(rules):
        if rule.target.node in ("", info.name) and rule.target.pool in ("", *info.pools):
            return rule.include
    return False


def estimate_memory(support: ModelSupport, models: Iterable[tuple[str, ModelSettings]]) -> int:
    """Return the bytes that a node needs to load some of its models together. An owner's server has its own limits."""
    if support.engine is not EngineKind.MANAGED:
        return 0
    found = {name: (support.find(name), settings) for name, settings in models}
    return ENGINE_OVERHEAD + sum(
        model.details.estimate_memory(settings.context, support.parallel)
        for model, settings in found.values()
        if model is not None and model.details is not None
    )


def get_memory(info: NodeInfo) -> int:
    """Return the bytes of main and GPU memory that a node shares. Ollama can divide a model between them."""
    return info.ram + sum(gpu.vram for gpu in info.gpus)


def explain_refusal(entry: CatalogEntry, support: ModelSupport) -> str:
    """Return why a node uses a model under no circumstances, as a phrase that follows its name. Empty if it may."""
    return _explain_owner_refusal(entry, support) or support.problem


def explain_prohibition(entry: CatalogEntry, info: NodeInfo, support: ModelSupport) -> str:
    """Return which allowlist keeps a model off a node, as a phrase that follows its name. Empty if none does."""
    if not includes(entry.allowed, info):
        return "is not on the model's allowlist"
    return _explain_owner_refusal(entry, support)


def _explain_owner_refusal(entry: CatalogEntry, support: ModelSupport) -> str:
    refuses = support.allowed is not None and entry.name not in support.allowed
    return "does not allow the model in its owner's policy" if refuses else ""


def explain_exclusion(
    entry: CatalogEntry, settings: ModelSettings, info: NodeInfo, support: ModelSupport, installing: bool = False
) -> str:
    """Return why an idle node cannot answer requests, as a phrase that follows its name. Empty if it can.

    With `installing`, a node that is yet to install the model counts as able.
    """
    if refusal := explain_prohibition(entry, info, support) or support.problem:
        return refusal
    model, managed = support.find(entry.name), support.engine is EngineKind.MANAGED
    if managed and not includes(entry.installed, info):
        return "does not have the model"
    if model is None or model.digest != settings.digest:
        if not managed:
            return "does not have the model" if model is None else "has another version of the model"
        model = NodeModel(entry.name, settings.digest, ModelState.WAITING)
    if model.state is ModelState.FAILED:
        return f"could not install the model ({model.message.rstrip('.')})"
    if model.state is not ModelState.READY:
        return "" if installing else "has not installed the model yet"
    if (needed := estimate_memory(support, [(entry.name, settings)])) > get_memory(info):
        return f"shares {format_size(get_memory(info))} of the {format_size(needed)} of memory that the model needs"
    return ""
