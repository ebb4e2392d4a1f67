"""The state that the requests to a server share. The server may be overloaded, or a load balancer for several nodes."""

from __future__ import annotations

import http.client
import logging
import random
from typing import Dict, Optional

_NODE_HEADER = "velo-node"
# The numbers in these paths mean something else on another node.
_NODE_PATHS = ("/v1/imports/", "/v1/jobs/", "/v1/warm/")
_BUSY_TIMEOUT_S = 600.0
_FAILOVER_S = 3.0


class Session:
    """Keeps the requests with the node that has responded first, and decides which ones are repeated."""

    def __init__(self) -> None:
        self._node: Optional[str] = None
        self._has_warned = False

    def headers(self) -> Dict[str, str]:
        """Returns the headers for the next request."""
        node = self._node
        return {_NODE_HEADER: node} if node else {}

    def handle_success(self, response: http.client.HTTPResponse) -> None:
        """Remembers the node, and warns once of a token that expires."""
        self._node = self._node or response.getheader(_NODE_HEADER)
        remaining_s = response.getheader("velo-token-expires-in")
        if remaining_s and not self._has_warned:
            self._has_warned = True
            message = "the access token expires in %s s: its creator gets a new one with `velo token rotate`"
            logging.getLogger("velo").warning(message, remaining_s)

    def pause_s(self, target: str, response: http.client.HTTPResponse, from_proxy: bool, elapsed_s: float) -> Optional[float]:
        """Returns the time before a refused request is repeated, or ``None`` if it has failed."""
        retry_after = response.getheader("Retry-After", "")
        if response.status == http.client.MISDIRECTED_REQUEST:
            self._node = None
            return None if from_proxy or target.startswith(_NODE_PATHS) else 0.0
        if response.status not in (http.client.TOO_MANY_REQUESTS, http.client.SERVICE_UNAVAILABLE) or not (
            retry_after or from_proxy
        ):
            return None
        is_busy = retry_after or response.status == http.client.TOO_MANY_REQUESTS
        pause_s = (int(retry_after) if retry_after.isdecimal() else 0) + random.SystemRandom().uniform(0.2, 1.0)
        return pause_s if elapsed_s + pause_s < (_BUSY_TIMEOUT_S if is_busy else _FAILOVER_S) else None
