"""`torch.distributed.checkpoint` on several nodes. Only `tests/run --full` installs torch."""

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import List

import pytest
from cluster import Running, cluster_of, received_bytes, two_nodes

from velo.publishing import history

RESUME = Path(__file__).parent / "resume.py"

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="torch is not installed")


def run_ranks(action: str, folder: Path, nodes: List[Running]) -> None:
    ranks = []
    for rank, running in enumerate(nodes):
        variables = {
            **os.environ,
            "VELO_DATA_DIR": str(running.node.data_dir),
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
        }
        ranks.append(
            subprocess.Popen([sys.executable, str(RESUME), action, str(folder), str(rank), str(len(nodes))], env=variables)
        )
    assert [rank.wait(600) for rank in ranks] == [0] * len(nodes)


def test_four_ranks_resume_what_two_have_saved_after_the_loss_of_a_node(tmp_path: Path) -> None:
    nodes = [Running(tmp_path / name) for name in "abcde"]
    with cluster_of(nodes):
        run_ranks("save", tmp_path, nodes[:2])
        lost, *others = nodes
        size = sum(
            entry["size_bytes"] for entry in lost.node.ask("GET", f"/v1/trees/{history(lost.node, 'runs/a')[0]}")["entries"]
        )
        others[0].run("pin", "runs/a@1")
        lost.stop()
        shutil.rmtree(lost.node.data_dir)
        before = [received_bytes(running.node) for running in others]
        run_ranks("load", tmp_path, others)
        assert 0.2 * size < max(received_bytes(running.node) - bytes for running, bytes in zip(others, before)) < 0.45 * size


def test_each_save_is_a_version_and_is_timed_beside_files(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with two_nodes(tmp_path) as nodes, capfd.disabled():
        run_ranks("measure", tmp_path, list(nodes))
        assert len(set(history(nodes[0].node, "runs/a"))) == 10
