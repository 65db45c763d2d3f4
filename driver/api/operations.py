"""Declares the requests and responses of handler methods, for validation and for the OpenAPI document."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, get_type_hints

from computemesh.driver.api.base import JsonHandler
from computemesh.driver.api.validation import decode_body, parse_argument
from computemesh.exceptions import RequestRejectedError

JSON, BINARY = "application/json", "application/octet-stream"


@dataclass(frozen=True, slots=True)
class Operation:
    """The declaration of one HTTP method. The annotations of its parameters are evaluated."""

    path: tuple[inspect.Parameter, ...]
    query: tuple[inspect.Parameter, ...]
    body: Any
    response: Any
    consumes: str
    produces: tuple[str, ...]
    status: int


def operation(
    *, body: Any = None, response: Any = None, consumes: str = JSON, produces: tuple[str, ...] = (), status: int = 200
) -> Callable[[Callable[..., object]], Callable[..., Awaitable[None]]]:
    """Return a decorator that declares a method of a `JsonHandler` by its signature.

    - Positional parameters are the groups of the route's pattern.
    - The keyword-only parameter ``body`` is the JSON body. All other keyword-only parameters are query arguments.
    - The return value is sent as JSON. A method that is annotated to return None writes its own response.

    The annotations can be any types that msgspec supports, with constraints in `msgspec.Meta`. The method is called
    only with valid arguments.

    Parameters
    ----------
    body : type, optional
        The documented type of a JSON body that the method decodes itself.
    response : type, optional
        The documented type of the JSON response, if the return annotation is less precise.
    consumes : str
        The media type of the body, if it is not JSON.
    produces : tuple of str
        The media types of the responses that are not JSON.
    status : int
        The status of a successful response.

    Examples
    --------
    >>> class LogsHandler(ApiHandler):
    ...     @operation()
    ...     def get(self, name: str, *, count: NonNegative = 200) -> list[str]: ...
    """

    def decorate(method: Callable[..., object]) -> Callable[..., Awaitable[None]]:
        hints = get_type_hints(method, include_extras=True)
        _, *parameters = inspect.signature(method).parameters.values()
        parameters = [item.replace(annotation=hints[item.name]) for item in parameters if item.name != "body"]
        path = tuple(item for item in parameters if item.kind is not item.KEYWORD_ONLY)
        query = tuple(item for item in parameters if item.kind is item.KEYWORD_ONLY)
        returns = None if hints["return"] is type(None) else hints["return"]

        @functools.wraps(method)
        async def handle(handler: JsonHandler, *groups: str) -> None:
            arguments = {
                item.name: parse_argument(item.name, [group], item.annotation)
                for item, group in zip(path, groups, strict=False)
            }
            for item in query:
                if values := handler.get_query_arguments(item.name):
                    arguments[item.name] = parse_argument(item.name, values, item.annotation)
                elif item.default is item.empty:
                    raise RequestRejectedError(f"The query argument {item.name} is missing. Add it to the URL.")
            if "body" in hints:
                arguments["body"] = decode_body(handler.request.body, hints["body"])
            handler.set_status(status)
            result = method(handler, **arguments)
            if inspect.isawaitable(result):
                result = await result
            if returns is not None:
                handler.write_json(result, status)

        declaration = Operation(path, query, body or hints.get("body"), response or returns, consumes, produces, status)
        vars(handle)["operation"] = declaration
        return handle

    return decorate


def get_operation(method: object) -> Operation | None:
    """Return the declaration of a handler method, if it has one."""
    return getattr(method, "operation", None)
