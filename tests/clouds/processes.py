"""Starts and stops the programs of a test."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Callable

# Only ends a test that hangs.
TIMEOUT_S = 300


def run(command: list[str], environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Runs a command. Pytest shows its output if the test fails."""
    result = subprocess.run(
        command, env=os.environ | environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    print(f"$ {' '.join(command)}\n{result.stdout[-1000:]}{result.stderr[-1000:]}status {result.returncode}")
    return result


class Daemon:
    def __init__(self, command: list[str], home: Path, environment: dict[str, str]) -> None:
        self.log = home / "log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=home, env=os.environ | environment, stdout=log, stderr=log, start_new_session=True
            )

    def wait_until(self, is_ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not is_ready():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log.read_text()[-2000:]
            time.sleep(0.05)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
