"""The seeds, the shared services and the summary."""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from random import Random
from typing import Callable

import pytest
from clients import Node, new_cluster
from comparison import Comparison
from services import BUCKET, S3, Azure, Cloud, Files, Google

SCHEMES = ("s3", "az", "gs")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seeds", type=int, default=1, help="the number of seeds")
    parser.addoption("--first-seed", type=int, default=0)
    parser.addoption("--slow", action="store_true", help="also run the slow cases")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: runs only with --slow")
    config.addinivalue_line("markers", "only(*schemes): runs only on these services")
    if "SEAWEEDFS" not in os.environ:
        raise pytest.UsageError("start these tests with tests/clouds/run")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "scheme" in metafunc.fixturenames:
        only = metafunc.definition.get_closest_marker("only")
        metafunc.parametrize("scheme", only.args if only else SCHEMES)
    first = metafunc.config.option.first_seed
    metafunc.parametrize("seed", range(first, first + metafunc.config.option.seeds), ids="seed{}".format)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if config.option.slow or not item.get_closest_marker("slow")]
    # SeaweedFS delays writes for its first 15 seconds.
    items.sort(key=lambda item: "[s3" in item.name)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    for client in ("Velo", "rclone"):
        counts = Counter(result for report in reports for name, result in report.user_properties if name == client)
        terminalreporter.line(f"Reads of {client}: " + ", ".join(f"{count} {result}" for result, count in counts.most_common()))


@pytest.fixture(scope="session")
def clouds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Cloud]]:
    with ExitStack() as stack:
        s3 = S3(tmp_path_factory.mktemp("seaweedfs"))
        stack.callback(s3.daemon.kill)
        azure = Azure(tmp_path_factory.mktemp("azurite"))
        stack.callback(azure.daemon.kill)
        s3.prepare()
        azure.prepare()
        yield {cloud.scheme: cloud for cloud in (s3, azure, Google())}


@pytest.fixture(scope="session")
def node(clouds: dict[str, Cloud]) -> Iterator[Node]:
    environment = {name: value for cloud in clouds.values() for name, value in cloud.environment.items()}
    # rclone checks ETags by default.
    with new_cluster(environment, f'buckets = ["s3://{BUCKET}?check_etag=true"]') as node:
        yield node


@pytest.fixture
def cloud(clouds: dict[str, Cloud], scheme: str) -> Cloud:
    return clouds[scheme]


@pytest.fixture
def prefix(request: pytest.FixtureRequest, seed: int) -> str:
    return f"{seed}-{hashlib.sha256(request.node.name.encode()).hexdigest()[:12]}/"


@pytest.fixture
def random(prefix: str) -> Random:
    """Depends only on the test and its seed, so that a test can be repeated alone."""
    return Random(prefix)


@pytest.fixture
def case(cloud: Cloud, node: Node, prefix: str, record_property: Callable[[str, object], None]) -> Comparison:
    return Comparison(cloud, node, prefix, record_property)


@pytest.fixture
def model(random: Random) -> Files:
    """Small files, and one that is read in ranges and written in parts."""
    files = {f"shards/{index}.bin": random.randbytes(random.randrange(1, 100_000)) for index in range(6)}
    return files | {"large.bin": random.randbytes(random.randrange(9 << 20, 12 << 20))}
