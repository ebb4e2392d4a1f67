"""A proxy in front of a service, and its faults. They count requests and never look at a clock."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection
from typing import Callable

from web import Request, Responder, Response, Server, error

Trigger = Callable[[Request], bool]
Effect = Callable[[Request, Responder], Response]


def later_page(request: Request) -> bool:
    return any(request.query.get(name) for name in ("continuation-token", "marker", "pageToken"))


def download(suffix: str) -> Trigger:
    return lambda request: request.method == "GET" and request.path.endswith(suffix)


def large_upload(request: Request) -> bool:
    return request.method == "PUT" and len(request.body) > 1 << 20


def drop(request: Request, forward: Responder) -> Response:
    """Loses the response to a request that the service has executed."""
    forward(request)
    raise ConnectionAbortedError


def busy(request: Request, forward: Responder) -> Response:
    return error(503, "ServiceUnavailable")


def cut(request: Request, forward: Responder) -> Response:
    return replace(forward(request), is_cut=True)


def flipped(content: bytes) -> bytes:
    return content and content[:-1] + bytes([content[-1] ^ 1])


def flip_response(request: Request, forward: Responder) -> Response:
    response = forward(request)
    return replace(response, body=flipped(response.body))


def flip_request(request: Request, forward: Responder) -> Response:
    return forward(replace(request, body=flipped(request.body)))


@dataclass
class Fault:
    """Affects `times` of the requests that match the trigger, after the first `skip` of them."""

    trigger: Trigger
    effect: Effect
    times: float = 1
    skip: int = 0
    matches: int = field(default=0, init=False)

    @property
    def has_begun(self) -> bool:
        return self.matches > self.skip

    def affects(self, request: Request) -> bool:
        if not self.trigger(request):
            return False
        self.matches += 1
        return self.skip < self.matches <= self.skip + self.times


@dataclass
class Outage(Fault):
    """Affects all requests from the trigger on, until one of them has failed `times` times."""

    failures: Counter[tuple[str, str]] = field(default_factory=Counter, init=False)

    def affects(self, request: Request) -> bool:
        self.matches += self.trigger(request)
        if not self.has_begun or self.times in self.failures.values():
            return False
        # A resumed download has a new start, but the same end.
        self.failures[request.target, request.headers.get("range", "").partition("-")[2]] += 1
        return True


class Proxy:
    def __init__(self, port: int) -> None:
        self.port = port
        self.fault: Fault | None = None
        self.lock = threading.Lock()
        self.url = Server(self.respond).url

    @contextmanager
    def applying(self, fault: Fault | None) -> Iterator[None]:
        """Applies a fresh copy of a fault, and fails if no request meets it."""
        self.fault = fault = replace(fault) if fault else None
        try:
            yield
        finally:
            with self.lock:
                self.fault = None
        assert fault is None or fault.has_begun, "no request has triggered the fault"

    def respond(self, request: Request) -> Response:
        # The service gets one request at a time. So an effect that changes several objects is atomic for clients.
        with self.lock:
            if self.fault and self.fault.affects(request):
                return self.fault.effect(request, self.forward)
            return self.forward(request)

    def forward(self, request: Request) -> Response:
        with closing(HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(request.method, request.target, request.body or None, request.headers)
            response = connection.getresponse()
            headers = {name.lower(): value for name, value in response.getheaders()}
            return Response(response.status, response.read(), headers)
