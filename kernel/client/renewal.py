"""Automatic certificate renewal for long-running clients."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable

from computemesh.exceptions import DriverError
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 600.0  # seconds


class CertificateRenewer:
    """A daemon thread that renews a certificate after half of its lifetime. `interval` is in seconds.

    Connections load the new certificate automatically. If processes share an identity, the first to check renews it.
    """

    def __init__(
        self,
        identity: Identity,
        renew: Callable[[Identity], object] | None = None,  # replaces the default request to the driver
        interval: float = CHECK_INTERVAL,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._identity = identity
        self._renew = renew
        self._interval = interval
        self._clock = clock
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="computemesh-renewal", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread without waiting for it."""
        self._stop.set()

    def check(self) -> None:
        """Renew the certificate if it is due, or if the mesh has a new CA."""
        try:
            if self._identity.renewal_due(self._clock()):
                if self._renew is None:
                    from computemesh.net.api_client import renew

                    renew(self._identity)
                else:
                    self._renew(self._identity)
            elif self._renew is None:
                from computemesh.net.api_client import DriverClient

                with log_and_suppress(DriverError):  # Any request picks up a new CA.
                    DriverClient(self._identity).status()
        except (DriverError, OSError, ValueError) as error:
            # The certificate remains valid for the second half of its lifetime.
            logger.warning("Cannot renew the mesh certificate, will retry: %s", error)

    def _run(self) -> None:
        # Jitter spreads out the requests of kernels that started together.
        while not self._stop.wait(self._interval * random.uniform(0.5, 1.0)):
            self.check()
