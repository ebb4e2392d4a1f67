"""Runs Velo and rclone, and collects the files that they deliver."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

from processes import TIMEOUT_S, Daemon, run
from services import BUCKET, Cloud, Files

# A node without any keys would ask a metadata service for them.
WRONG_KEYS = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ACCESS_KEY_ID": "none",
    "AWS_SECRET_ACCESS_KEY": "none",
    "AZURE_STORAGE_ACCOUNT_NAME": "none",
    "AZURE_STORAGE_ACCOUNT_KEY": "none",
}


@dataclass(repr=False)
class Delivery:
    status: int
    message: str
    # A single file has the path ".".
    files: Files

    def __repr__(self) -> str:
        return f"<status {self.status}, {len(self.files)} files>"

    def wrong(self, expected: Files) -> list[str]:
        return sorted(path for path, content in self.files.items() if expected.get(path) != content)

    def equals(self, expected: Files) -> bool:
        return self.status == 0 and self.files == expected

    def expect(self, expected: Files, status: int = 0) -> None:
        missing, wrong = sorted(expected.keys() - self.files.keys()), self.wrong(expected)
        assert self.status == status and not missing and not wrong, f"{self} lacks {missing[:5]} and has wrong {wrong[:5]}"


def deliver(command: list[str], environment: dict[str, str]) -> Delivery:
    """Runs a command with a new destination as its last argument."""
    with TemporaryDirectory(dir=Path.home()) as scratch:
        root = Path(scratch) / "out"
        result = run([*command, str(root)], environment)
        files = {str(path.relative_to(root)): path.read_bytes() for path in [root, *root.rglob("*")] if path.is_file()}
    return Delivery(result.returncode, result.stdout + result.stderr, files)


def rclone(cloud: Cloud, prefix: str, *options: str) -> Delivery:
    environment = {f"RCLONE_CONFIG_CLOUD_{name.upper()}": value for name, value in cloud.remote.items()}
    return deliver([os.environ["RCLONE"], "copy", "--quiet", "--fast-list", *options, f"cloud:{BUCKET}/{prefix}"], environment)


class Node:
    def __init__(self, home: Path) -> None:
        self.command = [os.environ["VELO"], "--data-dir", str(home / "data")]

    def run(self, *arguments: str, status: int = 0) -> str:
        result = run([*self.command, *arguments], {})
        assert result.returncode == status, f"velo {' '.join(arguments)}: {result.stderr}"
        return result.stdout

    def get(self, source: str, *options: str) -> Delivery:
        return deliver([*self.command, "get", *options, source], {})


@contextmanager
def new_cluster(environment: dict[str, str], origin: str = "") -> Iterator[Node]:
    """Runs the only node of a new cluster. `origin` has the lines of that section of its configuration."""
    home = Path(mkdtemp(dir=Path.home()))
    (home / "velo.toml").write_text(f"[origin]\n{origin}\n")
    node = Node(home)
    ports = [f"--set={section}.listen=127.0.0.1:0" for section in ("net", "gossip", "http", "fabric.udp")]
    daemon = Daemon([*node.command, f"--config={home}/velo.toml", *ports, "up", "--init"], home, WRONG_KEYS | environment)
    try:
        daemon.wait_until((home / "data/run/control.json").exists)
        yield node
    finally:
        daemon.process.terminate()
        try:
            daemon.process.wait(TIMEOUT_S)
        finally:
            daemon.kill()
    log = daemon.log.read_text()
    assert "panicked at" not in log, log
