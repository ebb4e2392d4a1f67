"""Tied weights and shared mappings with torch, which only `tests/run --full` installs."""

import logging
from pathlib import Path
from typing import Any, Callable

import pytest

import velo
from velo import Node
from velo.engines import Checkpoint

torch = pytest.importorskip("torch")


def permissions(tensor: Any) -> str:
    lines = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
    return [line[1] for line in lines if int(line[0].partition("-")[0], 16) <= tensor.data_ptr()][-1]


@pytest.mark.parametrize(
    "write",
    [
        lambda tensor: tensor.__iadd__(1),
        lambda tensor: tensor.t()[:2].mul_(2),
        lambda tensor: tensor.chunk(2)[0].data.copy_(torch.tensor(2)),
        lambda tensor: tensor.__setitem__(0, 2),
        lambda tensor: torch.add(tensor, 1, out=tensor),
        lambda tensor: torch.nn.init.constant_(tensor, 2),
        lambda tensor: torch.ops.aten.add_.Scalar(tensor, 1),
        lambda tensor: torch.nn.Parameter(tensor, requires_grad=False).add_(1),
        lambda tensor: tensor.numpy().fill(2),
    ],
)
def test_an_engine_reads_shared_pages_until_it_writes(
    first: Node, new_name: str, monkeypatch: pytest.MonkeyPatch, write: Callable[[Any], Any]
) -> None:
    monkeypatch.setenv("VELO_DATA_DIR", str(first.data_dir))
    id = velo.publish({"layer": torch.ones(300, 300)}, new_name)
    [(_, tensor)] = Checkpoint(id).stream(logging.getLogger())
    assert type(torch.empty(300).copy_(tensor[0])) is type((tensor * 2).add_(1)) is torch.Tensor
    assert permissions(tensor) == "r--s"
    write(tensor)
    assert (tensor[0, 0], tensor[-1, -1] > 0, velo.load_file(id)["layer"][0, 0]) == (2, True, 1)


@pytest.mark.parametrize("names", [["0.weight"], ["1.weight"], ["0.weight", "1.weight"]])
def test_tied_weights_load_under_either_name(first: Node, new_name: str, names: Any) -> None:
    model = torch.nn.Sequential(torch.nn.Embedding(5, 3), torch.nn.Linear(3, 5, bias=False))
    model[1].weight = model[0].weight
    stored = torch.rand(5, 3).bfloat16()
    id = velo.publish(dict.fromkeys(names, stored), new_name, node=first)
    velo.load_into(id, model.state_dict(), node=first)
    assert model[1].weight.equal(stored.float())
    parameter = model[0].weight
    velo.load_model(id, model, node=first)
    with pytest.raises(velo.InvalidError, match="they differ"):
        velo.load_into(
            velo.publish({"0.weight": stored, "1.weight": -stored}, new_name, node=first), model.state_dict(), node=first
        )
    assert parameter is model[0].weight is model[1].weight and model[0].weight.dtype == stored.dtype
    model.append(torch.nn.Linear(3, 5, bias=False))
    with pytest.raises(velo.NotFoundError, match=r"2\.weight"):
        velo.load_into(id, model.state_dict(), node=first)
    with pytest.raises(velo.NotFoundError, match=r"2\.weight"):
        velo.load_model(id, model, node=first)
