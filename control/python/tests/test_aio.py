import asyncio
import os
import threading
from pathlib import Path
from typing import Any, List

import pytest

import velo
from velo import Node


def test_operations_run_side_by_side(first: Node, second: Node, model: Path, tmp_path: Path, new_name: str) -> None:
    updates: List[Any] = []

    async def work() -> None:
        id = await velo.aio.put(model, new_name, node=first)

        def tell(progress: velo.Progress) -> None:
            updates.append((threading.current_thread(), progress))

        got, tensors, file = await asyncio.gather(
            velo.aio.get(id, tmp_path / "copy", progress=tell, node=second),
            velo.aio.load_file(id, node=second),
            velo.aio.open(f"{id}/config.json", node=second),
        )
        assert got == id
        assert tensors["steps"].tolist() == [0, 1, 2, 3, 4]
        assert file.read() == (model / "config.json").read_bytes()

    asyncio.run(work())
    assert {thread for thread, _ in updates} == {threading.current_thread()}
    assert updates[-1][1].done_bytes == updates[-1][1].total_bytes


@pytest.mark.parametrize("function", ["open", "get"])
def test_a_cancelled_task_ends_its_transfer(second: Node, tmp_path: Path, function: str) -> None:
    wanted = "blob:" + os.urandom(32).hex()

    async def work() -> None:
        options = {"dest": tmp_path / "x"} if function == "get" else {}
        task = asyncio.ensure_future(getattr(velo.aio, function)(wanted, wait=600, node=second, **options))
        while not (jobs := [job for job in second.ask("GET", "/v1/jobs") if wanted in job["roots"]]):
            await asyncio.sleep(0.02)
        assert jobs[0]["state"] in ("running", "waiting")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        # velod ends it a moment later.
        while [job["state"] for job in second.ask("GET", "/v1/jobs") if wanted in job["roots"]] != ["cancelled"]:
            await asyncio.sleep(0.02)

    asyncio.run(asyncio.wait_for(work(), 60))
