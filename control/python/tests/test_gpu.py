"""Tensors on a CUDA device. Each result is compared bit for bit with one that was made without Velo."""

import logging
import os
from pathlib import Path
from typing import Any, Callable, Dict, Iterator, Mapping

import pytest
from cluster import wait_until
from conftest import Put
from models import make_kind
from upstream import Upstream

import velo
from velo import Node, publishing
from velo.engines import Checkpoint

NO_GPU = "torch with a CUDA device is missing"
torch = pytest.importorskip("torch", reason=NO_GPU)
pytestmark = [pytest.mark.torch, pytest.mark.skipif(not torch.cuda.is_available(), reason=NO_GPU)]

Offer = Callable[[Path], str]


def random_tensors() -> Dict[str, Any]:
    """Random bits on the CPU, so the floats include NaNs. They are new each time, so that no node has them yet."""
    generator = torch.Generator().manual_seed(int.from_bytes(os.urandom(4), "little"))
    kinds = ("float32", "float16", "bfloat16", "float8_e4m3fn", "float8_e5m2", "int64")
    data = torch.randint(256, (len(kinds), 1001, 3000), dtype=torch.uint8, generator=generator)
    tensors = {kind: rows.clone().view(getattr(torch, kind)) for kind, rows in zip(kinds, data)}
    return {**tensors, "mask": data[0, :7] > 127, "scalar": torch.tensor(0.5), "empty": torch.empty(0, 3)}


def assert_same(found: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
    def bits(tensor: Any) -> Any:
        whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
        return whole.detach().cpu().contiguous().reshape(-1).view(torch.uint8)

    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        assert (found[name].dtype, found[name].shape) == (tensor.dtype, tensor.shape), name
        assert bits(found[name]).equal(bits(tensor)), name


def saved(tensors: Dict[str, Any], folder: Path) -> Path:
    from safetensors.torch import save_file

    folder.mkdir()
    save_file(tensors, folder / "model.safetensors")
    return folder


def fill_late(buffers: Mapping[str, Any], values: Mapping[str, Any]) -> None:
    """Queues copies behind a long kernel, so a reader that ignores the current stream gets the old values."""
    torch.cuda.synchronize()
    torch.cuda._sleep(1 << 30)
    for name, buffer in buffers.items():
        buffer.copy_(values[name])


@pytest.fixture(params=["name", "url"])
def offer(request: pytest.FixtureRequest, put: Put, new_name: str, monkeypatch: pytest.MonkeyPatch) -> Offer:
    """Puts a folder on the first node or on a server. Returns the name or URL for the second node."""

    def offer(folder: Path) -> str:
        if request.param == "name":
            put(folder, new_name)
            return new_name
        server = Upstream(folder)
        request.addfinalizer(server.__exit__)
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        return "hf://org/model"

    return offer


@pytest.fixture(params=["default_stream", "side_stream"])
def stream(request: pytest.FixtureRequest) -> Iterator[None]:
    with torch.cuda.stream(torch.cuda.Stream() if request.param == "side_stream" else None):
        yield


@pytest.fixture(scope="module")
def mesh() -> Iterator[Any]:
    """One rank of NCCL. `async_save` needs a backend for the CPU too."""
    from torch import distributed

    with pytest.MonkeyPatch.context() as patch:
        for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
            patch.setenv(name, "lo")
        torch.cuda.set_device(0)
        distributed.init_process_group("cpu:gloo,cuda:nccl", store=distributed.HashStore(), rank=0, world_size=1)
        yield distributed.device_mesh.init_device_mesh("cuda", (1,))
        distributed.destroy_process_group()


def test_load_into_fills_each_type_and_layout(offer: Offer, second: Node, tmp_path: Path) -> None:
    stored = random_tensors()
    what = offer(saved(stored, tmp_path / "model"))
    layouts: Dict[str, Callable[[Any], Any]] = {
        "plain": lambda tensor: torch.zeros_like(tensor, device="cuda"),
        "transposed": lambda tensor: torch.zeros(tensor.t().shape, dtype=tensor.dtype, device="cuda").t(),
        "with gaps": lambda tensor: torch.zeros(*tensor.shape, 2, dtype=tensor.dtype, device="cuda")[..., 1],
        "pinned": lambda tensor: torch.zeros_like(tensor).pin_memory(),
    }
    for make in layouts.values():
        buffers = {name: make(tensor) for name, tensor in stored.items()}
        velo.load_into(what, buffers, node=second)
        assert_same(buffers, stored)

    wider = {"bfloat16": torch.nn.Parameter(torch.zeros(stored["bfloat16"].shape, device="cuda"))}
    velo.load_into(what, wider, node=second)
    assert_same(wider, {"bfloat16": stored["bfloat16"].float()})


@pytest.mark.parametrize("kind", ["dense", "tied"])
def test_a_model_of_transformers_gives_the_same_logits(offer: Offer, second: Node, tmp_path: Path, kind: str) -> None:
    transformers = pytest.importorskip("transformers")
    make_kind(tmp_path / "model", kind, int.from_bytes(os.urandom(4), "little"))
    what = offer(tmp_path / "model")
    control = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model").cuda()

    def logits(model: Any) -> Dict[str, Any]:
        with torch.no_grad():
            return {"logits": model.eval()(torch.arange(64, device="cuda")[None]).logits}

    filled = transformers.AutoModelForCausalLM.from_config(control.config, dtype=control.dtype).cuda()
    assert not logits(filled)["logits"].equal(logits(control)["logits"])
    with pytest.raises(velo.InvalidError, match=r"use velo\.load_into"):
        velo.load_model(what, filled, node=second)
    velo.load_into(what, filled.state_dict(), node=second)
    built = type(control).from_pretrained(None, config=control.config, state_dict=velo.load_file(what, "torch", node=second))
    mapped = transformers.AutoModelForCausalLM.from_config(control.config, dtype=control.dtype)
    velo.load_model(what, mapped, node=second)
    for model in (filled, built.cuda(), mapped.cuda()):
        assert (model.lm_head.weight is model.model.embed_tokens.weight) == (kind == "tied")
        assert_same(model.state_dict(), control.state_dict())
        assert_same(logits(model), logits(control))


@pytest.mark.parametrize("copy", ["blocking", "non_blocking", "pinned"])
@pytest.mark.parametrize("loader", ["load_file", "stream_file", "engine"])
def test_mapped_tensors_move_to_the_device(
    offer: Offer, second: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loader: str, copy: str
) -> None:
    """The engines' mappings are read-only. All are gone before the queued copies have run."""
    monkeypatch.setenv("VELO_DATA_DIR", str(second.data_dir))
    stored = random_tensors()
    what = offer(saved(stored, tmp_path / "model"))
    loaders: Dict[str, Callable[[], Any]] = {
        "load_file": lambda: velo.load_file(what, "torch").items(),
        "stream_file": lambda: velo.stream_file(what),
        "engine": lambda: Checkpoint(what).stream(logging.getLogger()),
    }

    def move(tensor: Any) -> Any:
        assert tensor.is_cpu
        torch.cuda._sleep(1 << 26)
        return (tensor.pin_memory() if copy == "pinned" else tensor).to("cuda", non_blocking=copy != "blocking")

    # Engines and trainers often make the GPU the default device.
    with torch.device("cuda"):
        moved = {name: move(tensor) for name, tensor in loaders[loader]()}
    assert all(type(tensor) is torch.Tensor and tensor.is_cuda for tensor in moved.values())
    assert_same(moved, stored)


@pytest.mark.usefixtures("stream")
@pytest.mark.parametrize("through", ["file", "pipe"])
def test_publish_waits_for_queued_kernels(
    first: Node, second: Node, new_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, through: str
) -> None:
    from safetensors.torch import load_file

    if through == "pipe":
        monkeypatch.setattr(publishing, "_create_in_store", lambda *_: None)
    expected = random_tensors()
    expected.update({f"{name}.transposed": tensor.t() for name, tensor in expected.items()})
    buffers = {name: torch.zeros_like(tensor, device="cuda") for name, tensor in expected.items()}
    fill_late(buffers, {name: tensor.cuda() for name, tensor in expected.items()})
    velo.get(velo.publish(buffers, new_name, node=first), tmp_path / "copy", node=second)
    assert_same(load_file(tmp_path / "copy"), expected)


def trained(mesh: Any, seed: int) -> Dict[str, Any]:
    """Returns the weights and the moments of an FSDP2 model after one step."""
    from torch.distributed.checkpoint.state_dict import get_state_dict
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(seed)
    model = fully_shard(torch.nn.Sequential(torch.nn.Linear(1024, 1025), torch.nn.Linear(1025, 3)).cuda(), mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    model(torch.rand(2, 1024, device="cuda")).square().sum().backward()
    optimizer.step()
    weights, moments = get_state_dict(model, optimizer)
    return {**weights, **{f"{name}.{key}": value for name, values in moments["state"].items() for key, value in values.items()}}


@pytest.mark.usefixtures("stream")
def test_a_sharded_model_is_published_and_loaded(mesh: Any, first: Node, second: Node, new_name: str) -> None:
    expected, state, loaded = (trained(mesh, seed) for seed in range(3))
    fill_late(state, expected)
    velo.load_into(velo.publish_distributed(state, new_name, node=first), loaded, node=second)
    assert_same(loaded, expected)


@pytest.mark.usefixtures("stream")
@pytest.mark.parametrize("save", ["save", "async_save"])
def test_a_checkpoint_resumes_on_another_node(mesh: Any, first: Node, second: Node, new_name: str, save: str) -> None:
    import torch.distributed.checkpoint as dcp

    from velo.checkpoint import Reader, Writer

    expected, state, loaded = (
        {**trained(mesh, seed), **{name: tensor.cuda() for name, tensor in random_tensors().items()}} for seed in range(3)
    )
    fill_late(state, expected)
    saving = getattr(dcp, save)({"tensors": state, "step": 7}, storage_writer=Writer(new_name, node=first))
    # The training goes on during a save in the background.
    fill_late(state, loaded)
    if save == "async_save":
        saving.result()
    wait_until("the name is known", Reader(new_name, node=second).exists)
    resumed = {"tensors": loaded, "step": 0}
    dcp.load(resumed, storage_reader=Reader(new_name, node=second))
    assert resumed["step"] == 7 and all(tensor.is_cuda for tensor in loaded.values())
    assert_same(loaded, expected)
