"""A model from a bucket, tied weights and shared mappings with torch."""

import json
import logging
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable

import pytest
from cluster import Running, cluster_of
from upstream import Upstream

import velo
from velo import Node
from velo.engines import Checkpoint

pytestmark = pytest.mark.torch
torch = pytest.importorskip("torch")


def small_model(seed: int) -> Any:
    torch.manual_seed(seed)
    layers = [torch.nn.Embedding(4001, 512), torch.nn.LayerNorm(512), torch.nn.Linear(512, 4001).bfloat16()]
    return torch.nn.Sequential(*layers)


def predict(model: Any) -> Any:
    with torch.no_grad():
        return model[2](model[:2](torch.tensor([0, 17, 4000])).bfloat16())


def save_shards(model: Any, folder: Path) -> None:
    """Writes one file for each layer, and their index."""
    from safetensors.torch import save_file

    files = {name: f"model-{name.partition('.')[0]}.safetensors" for name in model.state_dict()}
    folder.mkdir()
    for file in set(files.values()):
        save_file({name: tensor for name, tensor in model.state_dict().items() if files[name] == file}, folder / file)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))


def test_three_hosts_load_a_model_from_a_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("EC2_METADATA_DISABLED", "true"), ("ACCESS_KEY_ID", "test"), ("SECRET_ACCESS_KEY", "test")):
        monkeypatch.setenv(f"AWS_{name}", value)
    url = "s3://bucket/model/"
    trained = small_model(1)
    save_shards(trained, tmp_path / "model")
    with Upstream(tmp_path / "model") as bucket:
        hosts = [Running(tmp_path / name, f'[origin]\nendpoint = "{bucket.url}"\n') for name in "abc"]
        with cluster_of(hosts), ThreadPoolExecutor() as threads:
            # Two hosts start together. One streams the tensors like an inference engine.
            monkeypatch.setenv("VELO_DATA_DIR", str(hosts[0].node.data_dir))
            streamed = threads.submit(lambda: dict(Checkpoint(url).stream(logging.getLogger())))
            loaded = threads.submit(lambda: velo.load_file(url, "torch", node=hosts[1].node))
            for tensors in (streamed.result(), loaded.result()):
                copies = {name: tensor.clone() for name, tensor in tensors.items()}
                torch.testing.assert_close(copies, dict(trained.state_dict()), rtol=0, atol=0)

            # A later host gets the weights from the others.
            sent_bytes = bucket.sent_bytes
            model = small_model(2)
            assert not predict(model).equal(predict(trained))
            velo.load_model(url, model, node=hosts[2].node)
            torch.testing.assert_close(model.state_dict(), trained.state_dict(), rtol=0, atol=0)
            torch.testing.assert_close(predict(model), predict(trained))
            assert bucket.sent_bytes - sent_bytes < 1 << 20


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


def test_loaded_tensors_ignore_the_default_device(first: Node, new_name: str) -> None:
    id = velo.publish({"layer": torch.ones(3), "empty": torch.ones(0, 3)}, new_name, node=first)
    with torch.device("meta"):
        assert [tensor.is_cpu for tensor in velo.load_file(id, "torch", node=first).values()] == [True, True]
