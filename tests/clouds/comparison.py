"""One test's prefix, which both clients read under the same fault."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable

from clients import Delivery, Node, rclone
from proxy import Fault
from services import Cloud, Files


@dataclass
class Comparison:
    cloud: Cloud
    node: Node
    prefix: str
    record: Callable[[str, object], None]

    def store(self, files: Files) -> Files:
        self.cloud.put_all(self.prefix, files)
        return files

    def judge(self, client: str, delivery: Delivery, states: list[Files]) -> Delivery:
        is_right = any(delivery.equals(state) for state in states)
        self.record(client, "right" if is_right else "refused" if delivery.status else "wrong with status 0")
        return delivery

    def rclone(self, states: list[Files], fault: Fault | None, *options: str) -> Delivery:
        with self.cloud.proxy.applying(fault):
            return self.judge("rclone", rclone(self.cloud, self.prefix, *options), states)

    def velo(self, states: list[Files], fault: Fault | None, *options: str) -> Delivery:
        with self.cloud.proxy.applying(fault):
            return self.judge("Velo", self.node.get(self.cloud.url(self.prefix), *options), states)

    def read(self, files: Files, fault: Fault | None = None, *options: str) -> Delivery:
        """Checks that Velo delivers no wrong file, and all files if rclone does. Returns Velo's delivery."""
        theirs, ours = self.rclone([files], fault, *options), self.velo([files], fault, *options)
        right = theirs.files.keys() - theirs.wrong(files)
        assert right or fault or not files, "rclone reads nothing from a healthy service, so the comparison is void"
        assert not ours.wrong(files), f"Velo {ours} has wrong {ours.wrong(files)[:5]}, rclone {theirs} {theirs.wrong(files)[:5]}"
        if ours.status == 0:
            ours.expect(files)
        if theirs.equals(files):
            assert ours.files == files, f"only rclone delivers {sorted(right - ours.files.keys())[:5]}"
        return ours
