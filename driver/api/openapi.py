"""Generates the OpenAPI 3.1 document from the route table and the handlers' declarations."""

from __future__ import annotations

import inspect
import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from types import UnionType
from typing import Any, get_args

import msgspec
from tornado import routing, web, websocket

from computemesh._version import __version__
from computemesh.driver.api.base import MEMBER_ROLES, ApiHandler
from computemesh.driver.api.openai import OpenAiHandler
from computemesh.driver.api.openai_format import ErrorBody
from computemesh.driver.api.operations import JSON, Operation, get_operation, operation

_GROUP = re.compile(r"\(((?:[^()]|\([^()]*\))*)\)")
_SECURITY_SCHEMES = {
    "certificate": {"type": "mutualTLS", "description": "A certificate from the mesh's CA, with one of the roles."},
    "key": {"type": "http", "scheme": "bearer", "description": "An API key from `mesh api-keys create`."},
    "session": {
        "type": "apiKey",
        "in": "cookie",
        "name": "mesh-PORT",
        "description": "The cookie from `POST /ui/session`. PORT is the port in the URL.",
    },
}


@dataclass(frozen=True, slots=True)
class ErrorResponse:
    """The reason why a request failed."""

    error: str


class OpenApiHandler(ApiHandler):
    """``/v1/openapi.json``."""

    allowed_roles = MEMBER_ROLES

    @operation()
    def get(self) -> dict[str, Any]:
        """Return the OpenAPI document of this API."""
        if "openapi" not in self.settings:
            self.settings["openapi"] = build_document(self.application)
        return dict(self.settings["openapi"])


class _Schemas:
    """Collects types, because msgspec must see all of them at once to give their components unique names."""

    def __init__(self) -> None:
        self._entries: list[tuple[Any, dict[str, Any]]] = []

    def add(self, model: Any) -> dict[str, Any]:
        """Return the schema of `model`, which is incomplete until `resolve` is called."""
        if isinstance(model, UnionType):  # msgspec rejects unions of models that have no tag.
            return {"anyOf": [self.add(member) for member in get_args(model)]}
        self._entries.append((model, {}))
        return self._entries[-1][1]

    def resolve(self) -> dict[str, Any]:
        """Complete all schemas, and return the components that they refer to."""
        models = [model for model, _ in self._entries]
        schemas, components = msgspec.json.schema_components(
            models, schema_hook=_describe_object, ref_template="#/components/schemas/{name}"
        )
        for (_, target), schema in zip(self._entries, schemas, strict=True):
            target.update(schema)
        return components


def _describe_object(model: type) -> dict[str, Any]:
    """Return the schema of a field of the type `object`. msgspec decodes such fields, but has no schema for them."""
    if model is not object:
        raise NotImplementedError
    return {"description": "Any JSON value"}


def build_document(application: web.Application) -> dict[str, Any]:
    """Describe all routes except redirects. Raise `TypeError` if a handler method has no declaration."""
    schemas = _Schemas()
    paths: dict[str, dict[str, Any]] = {}
    for rule in application.wildcard_router.rules:
        if not isinstance(rule.matcher, routing.PathMatches) or rule.target is web.RedirectHandler:
            continue
        for method, declaration, docstring in _list_operations(rule.target):
            for path, parameters in _expand_pattern(rule.matcher.regex.pattern, declaration, schemas):
                uses_key = issubclass(rule.target, OpenAiHandler)
                error = ErrorBody if uses_key else ErrorResponse
                entry = _describe_operation(declaration, docstring, parameters, error, schemas)
                roles = getattr(rule.target, "allowed_roles", None)
                scheme = "session" if rule.target_kwargs.get("use_session") else "certificate"
                # OpenAPI requires all roles of one entry, and any one of the entries.
                entry["security"] = [{"key": []}] if uses_key else [{scheme: [role]} for role in sorted(roles or ())]
                entry["operationId"] = "_".join([method, *re.findall(r"[a-z0-9]+", path)])
                paths.setdefault(path, {}).setdefault(method, entry)  # The first matching route is used.
    return {
        "openapi": "3.1.0",
        "info": {"title": "ComputeMesh driver API", "version": __version__},
        "paths": paths,
        "components": {"schemas": schemas.resolve(), "securitySchemes": _SECURITY_SCHEMES},
    }


def _list_operations(handler: type[web.RequestHandler]) -> Iterator[tuple[str, Operation, str]]:
    if issubclass(handler, websocket.WebSocketHandler):
        names = getattr(handler, "path_names", ())
        path = tuple(inspect.Parameter(name, inspect.Parameter.POSITIONAL_ONLY, annotation=str) for name in names)
        yield "get", Operation(path, (), None, None, JSON, (), 101), f"Open a WebSocket.\n\n{inspect.getdoc(handler)}"
        return
    for name in map(str.lower, handler.SUPPORTED_METHODS):
        method = getattr(handler, name)
        if method is not getattr(web.RequestHandler, name):
            if (declaration := get_operation(method)) is None:
                raise TypeError(f"{handler.__name__}.{name} has no declaration. Decorate it with @operation().")
            yield name, declaration, inspect.getdoc(method) or ""


def _expand_pattern(pattern: str, declaration: Operation, schemas: _Schemas) -> Iterator[tuple[str, list[Any]]]:
    """Yield the path templates of a route, with their parameters. A group of fixed words gives a path for each word."""
    prefix, *parts = _GROUP.split(pattern.removesuffix("$"))
    choices, parameters = [[prefix]], []
    for index, (group, text) in enumerate(zip(parts[::2], parts[1::2], strict=True)):
        if re.fullmatch(r"[\w|-]+", group):
            choices.append([word + text for word in group.split("|")])
            continue
        variable, *suffix = re.split(r"(/\w+)$", group)
        parameter = declaration.path[index]
        name = parameter.name.lstrip("_")
        schema = {"allOf": [schemas.add(parameter.annotation)], "pattern": f"^(?:{variable})$"}
        parameters.append({"name": name, "in": "path", "required": True, "schema": schema})
        choices.append([f"{{{name}}}{''.join(suffix)}{text}"])
    for path in itertools.product(*choices):
        yield "".join(path), list(parameters)


def _describe_operation(
    declaration: Operation, docstring: str, parameters: list[Any], error: type, schemas: _Schemas
) -> dict[str, Any]:
    for item in declaration.query:
        schema, required = schemas.add(item.annotation), item.default is item.empty
        if not required and item.default is not None:
            schema["default"] = msgspec.to_builtins(item.default)
        parameters.append({"name": item.name, "in": "query", "required": required, "schema": schema})
    content: dict[str, Any] = {media_type: {} for media_type in declaration.produces}
    if declaration.response is not None:
        content[JSON] = {"schema": schemas.add(declaration.response)}
    responses: dict[str, Any] = {"default": {"description": "Error", "content": {JSON: {"schema": schemas.add(error)}}}}
    if declaration.status < 400:
        description = "Switching to the WebSocket protocol" if declaration.status == 101 else "Success"
        responses[str(declaration.status)] = {"description": description, "content": content}
    summary, _, details = docstring.replace("``", "`").partition("\n\n")
    entry = {"summary": summary, "description": details, "parameters": parameters, "responses": responses}
    if declaration.consumes != JSON:
        entry["requestBody"] = {"content": {declaration.consumes: {}}}
    elif declaration.body is not None:
        entry["requestBody"] = {"required": True, "content": {JSON: {"schema": schemas.add(declaration.body)}}}
    return entry
