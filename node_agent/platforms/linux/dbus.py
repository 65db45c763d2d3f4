"""A blocking D-Bus client."""

from __future__ import annotations

from typing import Any


class DBusClient:
    """Calls one service. `bus` is "SYSTEM" or an address. Failures and error replies raise `OSError`."""

    def __init__(self, bus: str, service: str) -> None:
        from jeepney.io.blocking import open_dbus_connection

        self._service = service
        try:
            self._connection = open_dbus_connection(bus)
        except (KeyError, ValueError) as error:
            raise OSError(f"Cannot connect to D-Bus at {bus}: {error}") from None

    def call(self, path: str, interface: str, method: str, signature: str | None = None, *arguments: object) -> Any:
        """Call a method and return its first result."""
        from jeepney import DBusAddress, MessageType, new_method_call

        address = DBusAddress(path, bus_name=self._service, interface=interface)
        reply = self._connection.send_and_get_reply(new_method_call(address, method, signature, arguments), timeout=1)
        if reply.header.message_type is not MessageType.method_return:
            raise OSError(f"{self._service}: {reply.body[0] if reply.body else 'error'}")
        return reply.body[0]

    def get_property(self, path: str, interface: str, name: str) -> Any:
        """Return the value of a property."""
        return self.call(path, "org.freedesktop.DBus.Properties", "Get", "ss", interface, name)[1]

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
