"""How the driver's side answers over HTTP: in JSON, and with errors as one sentence."""

from __future__ import annotations

import json
from typing import Any

from tornado import web

from computemesh.exceptions import AuthenticationError, ComputeMeshError, RequestRejectedError


class JsonHandler(web.RequestHandler):
    """Reads and writes JSON, errors too."""

    def set_default_headers(self) -> None:
        """Keep browsers from taking an answer for what it does not say it is; called by tornado."""
        self.set_header("x-content-type-options", "nosniff")

    def json_body(self) -> Any:
        """Return the request's JSON body.

        Raises:
            Refused: it is none.
        """
        try:
            return json.loads(self.request.body or b"{}")
        except ValueError:
            raise RequestRejectedError("The request's body is not JSON", 400) from None

    def write_json(self, data: Any, status: int = 200) -> None:
        """Send `data` as JSON."""
        self.set_status(status)
        self.set_header("content-type", "application/json")
        self.finish(json.dumps(data))

    def write_error(self, status_code: int, **kwargs: Any) -> None:
        """Answer an exception as one sentence; called by tornado."""
        error = kwargs.get("exc_info", (None, None, None))[1]
        if isinstance(error, RequestRejectedError):
            self.write_json({"error": str(error)}, error.status)
        elif isinstance(error, AuthenticationError):
            self.write_json({"error": str(error)}, 401)
        elif isinstance(error, ComputeMeshError):
            self.write_json({"error": str(error)}, 400)
        else:
            self.write_json({"error": f"{self.request.method} {self.request.path}: {self._reason}"}, status_code)

    def log_exception(self, typ: Any, value: Any, tb: Any) -> None:
        """Log only what nobody foresaw; called by tornado."""
        if not isinstance(value, ComputeMeshError):
            super().log_exception(typ, value, tb)
