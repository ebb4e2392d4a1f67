"""The order of an update and its failures, on a real node. The tests of the engines cover their own steps."""

import logging
from typing import List, Optional, Set

import numpy
import pytest

import velo
from velo import Node, rollout
from velo.transfers import Source
from velo.versions import Version


class Server:
    """Fails in the middle of loading the versions in `failing`."""

    def __init__(self) -> None:
        self.weights: Optional[str] = None
        self.is_paused = False
        self.failing: Set[str] = set()
        self.loads: List[str] = []

    def runs(self, id: str) -> bool:
        return self.weights == id

    def stage(self, id: str) -> None:
        assert not self.is_paused or self.weights == "mixed"

    def pause(self) -> None:
        self.is_paused = True

    def load(self, id: str) -> None:
        assert self.is_paused
        self.loads.append(id)
        self.weights = "mixed"
        if id in self.failing:
            raise RuntimeError("out of memory")
        self.weights = id

    def resume(self) -> None:
        self.is_paused = False


def test_a_server_never_resumes_with_mixed_weights(first: Node, new_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollout, "_CHECK_INTERVAL_S", 0)
    server = Server()
    follower = rollout.Rollout(new_name, server, "test", logging.getLogger(), first)

    def publish(value: int) -> str:
        return velo.publish({"layer": numpy.full(3, value)}, new_name, node=first)

    def step(weights: str, version: Optional[int], error: str = "None") -> None:
        follower.step()
        assert server.weights == weights
        assert server.is_paused == follower.is_broken == (weights == "mixed")
        [report] = [server for node in first.ask("GET", f"/v1/rollouts/{new_name}")["nodes"] for server in node["servers"]]
        assert report["version"] == version and error in str(report["error"])

    follower.step()
    publish(1)
    good = publish(2)
    step(good, 2)
    bad = publish(3)
    server.failing = {bad}
    for _ in range(2):
        step(good, 2, "unchanged: out of memory")
    assert server.loads == [good, bad, good]

    server.failing = {good, publish(4)}
    step("mixed", None, "incomplete weights")
    last = publish(5)
    step(last, 5)
    # The server restarts.
    server.weights = None
    step(last, 5)


def test_a_failed_pause_is_undone(first: Node, new_name: str) -> None:
    class LosesResponse(Server):
        def pause(self) -> None:
            super().pause()
            raise RuntimeError("connection reset")

    server = LosesResponse()
    follower = rollout.Rollout(new_name, server, "test", logging.getLogger(), first)
    velo.publish({"layer": numpy.zeros(3)}, new_name, node=first)
    follower.step()
    assert "connection reset" in str(follower.error) and not server.is_paused and not server.loads


def test_a_fused_parameter_needs_all_its_parts(first: Node, new_name: str) -> None:
    tensors = {name: numpy.zeros(3) for name in ["l.0.q.weight", "l.0.k.weight", "l.1.qk.weight", "l.2.q.weight"]}
    version = Version(Source(first), velo.publish(tensors, new_name, node=first))
    fused = {"qk": ["q", "k"]}
    version.check_fused(["l.0.qk.weight", "l.1.qk.weight"], fused)
    with pytest.raises(velo.VeloError, match=r"lacks the tensor l\.2\.k\.weight"):
        version.check_fused(["l.2.qk.weight"], fused)
