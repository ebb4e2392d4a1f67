"""A node on another host, found by the rules of the command ``velo``."""

from __future__ import annotations

import base64
import functools
import http.client
import ipaddress
import json
import os
import re
import ssl
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path
from typing import Dict, Optional
from urllib.parse import unquote, urlsplit

from .errors import InvalidError

_PORT = 7441
_TOKEN = re.compile(r"velo_[0-9a-f]{64}|\bey[\w-]+\.[\w-]+\.[\w-]+")


@dataclass(frozen=True)
class Server:
    """The address of a node, an access token, and the certificates to trust instead of the system's."""

    url: str
    token: str = field(repr=False)
    ca_file: Optional[str] = None
    token_file: Optional[str] = None

    @classmethod
    def at(cls, address: str, token: Optional[str] = None, ca_file: Optional[str] = None) -> Server:
        """Completes the settings from the environment. The stored token goes only to the server that it was stored for."""
        url, token = _parse_url(address), token or variable("VELO_ACCESS_TOKEN")
        token_file = None if token else variable("VELO_ACCESS_TOKEN_FILE")
        if token_file:
            token_file = str(Path(token_file).absolute())
            token = _read_token(token_file)
            if not token:
                raise InvalidError(f"cannot read a token from VELO_ACCESS_TOKEN_FILE, {token_file}", "invalid")
        if not token and "VELO_ACCESS_TOKEN" in os.environ:
            raise InvalidError("VELO_ACCESS_TOKEN is empty: set it to a token, or unset it to use `velo login`", "invalid")
        try:
            login = stored_login()
        except InvalidError:
            if not token:
                raise
            login = None
        if login and login.url != url:
            login = None
        token = token or (login.token if login else None)
        if not token:
            raise InvalidError(f"there is no token for {url}: run `velo login {url}`, or set VELO_ACCESS_TOKEN", "invalid")
        found = _TOKEN.search(token.replace("\0", ""))
        if not found:
            message = "this is no access token: one has `velo_` and 64 digits, and `velo token create` makes it"
            raise InvalidError(message, "invalid")
        ca_file = ca_file or variable("VELO_CA_FILE") or (login.ca_file if login else None)
        return cls(url, found[0], str(Path(ca_file).absolute()) if ca_file else None, token_file)

    def current_token(self) -> str:
        """Returns the token. That in a file may have been renewed."""
        return (_read_token(self.token_file) if self.token_file else None) or self.token

    @property
    def path(self) -> str:
        """The path of the API, if a proxy serves it below one."""
        return urlsplit(self.url).path

    def variables(self) -> Dict[str, str]:
        """Returns the environment that gives these settings to the command ``velo``."""
        return {
            "VELO_SERVER": self.url,
            "VELO_ACCESS_TOKEN": "" if self.token_file else self.token,
            "VELO_ACCESS_TOKEN_FILE": self.token_file or "",
            "VELO_CA_FILE": self.ca_file or "",
        }

    def connection(self, timeout_s: float) -> http.client.HTTPConnection:
        """Returns a new connection, through the proxy of the environment if there is one."""
        url = urlsplit(self.url)
        host = url.hostname or ""
        if url.scheme == "http":
            return http.client.HTTPConnection(host, url.port or 80, timeout=timeout_s)
        context, proxy = _tls_context(self.ca_file), urllib.request.getproxies().get("https")
        if not proxy or _is_loopback(host) or urllib.request.proxy_bypass(host):
            return http.client.HTTPSConnection(host, url.port or 443, timeout=timeout_s, context=context)
        via, headers = urlsplit(proxy if "://" in proxy else f"http://{proxy}"), {}
        if via.username:
            credentials = f"{unquote(via.username)}:{unquote(via.password or '')}"
            headers["Proxy-Authorization"] = "Basic " + base64.b64encode(credentials.encode()).decode()
        connection = http.client.HTTPSConnection(via.hostname or "", via.port or 80, timeout=timeout_s, context=context)
        connection.set_tunnel(host, url.port or 443, headers)
        return connection


def variable(name: str) -> Optional[str]:
    """Returns an environment variable, unless it is blank."""
    return os.environ.get(name, "").strip() or None


def stored_login() -> Optional[Server]:
    """Reads what ``velo login`` has stored."""
    home = variable("XDG_CONFIG_HOME") or f"{variable('HOME') or ''}/.config"
    path = Path(home) / "velo/login.json"
    if not os.access(path, os.F_OK):
        return None
    try:
        fields = json.loads(path.read_bytes())
        return Server(str(fields["url"]), str(fields["token"]), fields.get("ca_file"))
    except OSError as error:
        raise InvalidError(f"{path} cannot be read: {error.strerror}", "invalid") from error
    except (ValueError, KeyError, TypeError):
        # The parser's error could quote the token.
        raise InvalidError(f"{path} is damaged: run `velo login` again", "invalid") from None


def remedy(error: Exception) -> str:
    """Returns the remedy for a failed request."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "the node needs a certificate for this host name, and ca_file or VELO_CA_FILE must name a private CA"
    if isinstance(error, ssl.SSLError) and error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return "the node needs `http.certificate` for TLS"
    return "check the address, and `http.listen` on the node"


def _parse_url(address: str) -> str:
    """Returns the canonical URL, as ``Server::parse_url`` of the crate ``velo-api`` does."""
    text = address.strip("\ufeff \t\r\n")
    message = "the address of a server is HOST, HOST:PORT or https://HOST:PORT, without a user or a query"
    try:
        url = urlsplit(text if "://" in text else f"https://{text}")
        authority = url.netloc.lower() if "://" in text or url.port else f"{url.netloc.lower()}:{_PORT}"
        if not url.hostname or url.port == 0 or url.scheme not in ("http", "https") or re.search(r"[@?\s]", text):
            raise ValueError
    except ValueError:
        raise InvalidError(message, "invalid") from None
    canonical = f"{url.scheme}://{authority}{url.path.rstrip('/')}"
    if url.scheme == "http" and not _is_loopback(url.hostname):
        message = f"{canonical} would receive the token unencrypted: use https://, and set `http.certificate` on the node"
        raise InvalidError(message, "invalid")
    return canonical


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


@functools.lru_cache(maxsize=8)
def _tls_context(ca_file: Optional[str]) -> ssl.SSLContext:
    try:
        # Editors on Windows add a byte order mark, or save UTF-16.
        pem = re.sub(rb"[^\n -~]", b"", Path(ca_file).read_bytes()).decode() if ca_file else None
        context = ssl.create_default_context(cadata=pem)
    except (OSError, ValueError) as error:
        raise InvalidError(f"cannot read certificates from {ca_file}: {error}", "invalid") from error
    # Python 3.13 would refuse self-signed certificates that the command accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _read_token(path: str) -> Optional[str]:
    try:
        found = _TOKEN.search(Path(path).read_bytes().replace(b"\0", b"").decode("ascii", "ignore"))
    except OSError:
        return None
    return found[0] if found else None
