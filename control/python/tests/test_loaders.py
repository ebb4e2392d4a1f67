"""The loaders and hooks on real nodes, with mocks of the engines and with numpy in place of torch."""

import re
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Dict, List, Optional
from unittest import mock

import numpy
import pytest
from cluster import Running
from conftest import Put
from hub import COMMIT, hub
from safetensors import safe_open
from safetensors.numpy import save_file

import velo
import velo.sglang
import velo.vllm
from velo import Node, engines, local, safetensors, vllm_compiled
from velo.engines import prepare

TRANSFORMERS, MISTRAL = ["embedding", "steps", "output"], ["embedding"]


@pytest.fixture(autouse=True)
def engine(monkeypatch: pytest.MonkeyPatch, second: Node) -> Any:
    """One mock for all modules of vLLM and SGLang that Velo imports."""
    module = mock.Mock(__name__="engine", __version__="99.0.0", BaseModelLoader=SimpleNamespace)
    names = [f"vllm.model_executor.model_loader{name}" for name in ("", ".base_loader", ".default_loader")]
    names += ["vllm", "vllm.v1.executor.abstract", "sglang", "sglang.srt.model_loader.loader", "sglang.srt.plugins.hook_registry"]
    for name in names:
        monkeypatch.setitem(sys.modules, name, module)
    monkeypatch.setattr(safetensors, "_torch", safetensors._numpy)
    monkeypatch.setenv("VELO_DATA_DIR", str(second.data_dir))
    return module


def vllm_loader(**options: Any) -> Any:
    velo.vllm.register.__wrapped__()
    loader = sys.modules["vllm"].register_model_loader.return_value.call_args.args[0]
    return loader(load_config=SimpleNamespace(model_loader_extra_config=options))


def config(model: object, **more: Any) -> Any:
    return SimpleNamespace(**{"model": str(model), "revision": None, "quantization": None, **more})


def vllm_names(model: object, **more: Any) -> List[str]:
    return [name for name, _ in vllm_loader().get_all_weights(config(model, **more), None)]


def sglang_names(folder: Path, load_format: str = "auto", **options: Any) -> List[str]:
    loader = SimpleNamespace(load_config=SimpleNamespace(load_format=load_format, draft_model_idx=None))
    index = "model.safetensors.index.json"
    source = SimpleNamespace(model_or_path=str(folder), prefix="", allow_patterns_overrides=None, safetensors_index_file=index)
    return [name for name, _ in velo.sglang._tensors(mock.Mock(), loader, source, **options)]


@pytest.mark.parametrize("protocol", [local.PROTOCOL_VERSION, 3])
def test_the_order_is_that_of_the_default_loader(
    put: Put, tmp_path: Path, new_name: str, monkeypatch: pytest.MonkeyPatch, protocol: int
) -> None:
    """Files store tensors by type, and the later files are on the node before the first one."""
    random, expected = numpy.random.default_rng(protocol), []
    for number, size in ((1, 300_000), (2, 10), (10, 100_000)):
        kinds = {f"model.{number}.weight_scale": "float32", f"lm_head.{number}": "float16", f"model.{number}.weight": "uint8"}
        path = tmp_path / f"model-{number}.safetensors"
        save_file({name: random.integers(100, size=size).astype(kind) for name, kind in kinds.items()}, path)
        with safe_open(path, "numpy") as file:
            names = file.keys()
            expected += [(name, file.get_tensor(name).tobytes()) for name in names]
    put(tmp_path, new_name)
    velo.load_file(f"{new_name}/model-10.safetensors")
    monkeypatch.setattr(local, "PROTOCOL_VERSION", protocol)
    stream = vllm_loader(weights=new_name).get_all_weights(config("."), None)
    assert [(name, tensor.tobytes()) for name, tensor in stream] == expected


def test_each_engine_gets_the_layout_of_its_configuration(put: Put, model: Path, tmp_path: Path, new_name: str) -> None:
    prepare(put(model, new_name), tmp_path)
    assert vllm_names(tmp_path) == sglang_names(tmp_path, "mistral") == MISTRAL
    assert vllm_names(tmp_path, config_format="hf") == sglang_names(tmp_path) == TRANSFORMERS
    # Folders of older releases lack this file.
    (tmp_path / "consolidated.safetensors").unlink()
    assert vllm_names(tmp_path) == TRANSFORMERS


def test_the_index_of_an_absent_layout_is_ignored(model: Path, tmp_path: Path) -> None:
    shutil.copytree(model, tmp_path / "plain", ignore=shutil.ignore_patterns("model-*"))
    prepare(velo.put(tmp_path / "plain"), tmp_path / "served")
    assert vllm_names(tmp_path / "served") == MISTRAL


def test_a_reload_follows_the_name_or_the_new_path(model: Path, tmp_path: Path, new_name: str) -> None:
    loaded: Dict[str, Any] = {}
    module = SimpleNamespace(load_weights=loaded.update, parameters=list)
    velo.publish({"old": numpy.ones(1)}, new_name)
    vllm_loader(weights=new_name).load_weights(module, config("."))
    assert list(loaded) == ["old"]
    velo.publish({"new": numpy.ones(1)}, new_name)
    assert list(dict(vllm_loader(weights=new_name).get_all_weights(config("."), module))) == ["new"]
    prepare(velo.put(model), tmp_path)
    assert list(dict(vllm_loader(weights=new_name).get_all_weights(config(tmp_path), module))) == MISTRAL
    # vLLM discards its weights before it takes the first tensor, so the call itself must fail.
    with pytest.raises(velo.NotFoundError):
        vllm_loader(weights="no/name").get_all_weights(config("."), module)


def test_checkpoints_of_torchao_are_refused() -> None:
    with pytest.raises(velo.InvalidError, match="torchao"):
        vllm_names(".", quantization="torchao", hf_config=SimpleNamespace(quantization_config={"quant_method": "torchao"}))


def test_the_pinned_commit_is_used() -> None:
    class ResolvedRevision(str):
        resolved = COMMIT

    assert velo.vllm.weights_of("org/model", ResolvedRevision("main")).what == f"hf://org/model@{COMMIT}"


def test_tokens_reach_the_hub(model: Path, token_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = hub(model, token="secret")
    monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
    token_file.write_text("secret\n")
    with pytest.raises(velo.VeloError, match="401"):
        vllm_names("org/model", hf_token=False)
    assert vllm_names("org/model") == vllm_names("org/model", hf_token=True) == MISTRAL
    token_file.write_text("wrong")
    assert vllm_names("org/model", hf_token="secret") == MISTRAL
    server.shutdown()


def test_the_token_of_the_node_applies_where_the_stored_one_fails(
    model: Path, tmp_path: Path, token_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = hub(model, token="secret")
    running = Running(tmp_path / "node")
    monkeypatch.setenv("HF_TOKEN", "secret")
    monkeypatch.delenv("HF_ENDPOINT", raising=False)
    monkeypatch.setenv("VELO_DATA_DIR", str(running.node.data_dir))
    running.start("--init", f"--set=hub.upstream=http://127.0.0.1:{server.server_port}")
    try:
        token_file.write_text("expired")
        monkeypatch.setenv("HF_TOKEN", "wrong")
        with pytest.raises(velo.DeniedError):
            vllm_names("org/model")
        monkeypatch.delenv("HF_TOKEN")
        with pytest.raises(velo.DeniedError):
            vllm_names("org/model", hf_token="wrong")
        assert vllm_names("org/model") == MISTRAL
        assert sorted(velo.load_file("hf://org/model", framework="numpy")) == sorted(TRANSFORMERS)
    finally:
        running.stop()
        server.shutdown()


@pytest.mark.parametrize(("version", "warns"), [("0.32.1+cpu", False), ("99.0.0", True)])
def test_vllm_hooks_pass_arguments_and_results(engine: Any, caplog: pytest.LogCaptureFixture, version: str, warns: bool) -> None:
    class Executor:
        def __init__(self, vllm_config: str, extra: int) -> None:
            self.arguments = [vllm_config, extra]

        def compile_or_warm_up_model(self, first: int, *, second: int) -> List[object]:
            return [*self.arguments, first, second]

    engine.Executor, engine.__version__ = Executor, version
    vllm_compiled.install("compiled")
    assert ("was tested with" in caplog.text) == warns
    with mock.patch.object(vllm_compiled._Compiled, "fetched") as fetched:
        for executor in (Executor("config", 1), Executor(extra=1, vllm_config="config")):
            assert executor.compile_or_warm_up_model(2, second=3) == ["config", 1, 2, 3]
    assert fetched.call_args_list == [mock.call("compiled", "config")] * 2


@pytest.mark.parametrize(
    ("method", "reason"), [(None, "is missing"), (lambda self, other: None, "takes"), (property(), "no longer")]
)
def test_changed_methods_are_not_hooked(
    engine: Any, caplog: pytest.LogCaptureFixture, method: Optional[object], reason: str
) -> None:
    engine.Executor = engine.DefaultModelLoader = type("Changed", (), {"__init__": method, "_get_weights_iterator": method})
    vllm_compiled.install("compiled")
    assert re.search(f"VELO_COMPILED has no effect.*{reason}", caplog.text)
    assert vars(engine.Executor)["__init__"] is method
    with pytest.raises(velo.InvalidError, match=f"{reason}.*velo get"):
        velo.sglang.register.__wrapped__()


def test_the_variable_names_only_the_initial_weights(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VELO_WEIGHTS", velo.put(model))
    monkeypatch.setattr(engines, "_initial_path", [])
    assert sglang_names(Path("org/model")) == vllm_names("org/model", config_format="hf") == TRANSFORMERS
    assert velo.sglang._checkpoint("org/draft") is None


def test_new_arguments_of_sglang_are_passed_on_or_refused(model: Path, tmp_path: Path) -> None:
    original, source = mock.Mock(), SimpleNamespace(model_or_path=str(model))
    assert velo.sglang._tensors(original, "loader", source, 1, new=2) is original.return_value
    original.assert_called_once_with("loader", source, 1, new=2)
    prepare(velo.put(model), tmp_path)
    assert sglang_names(tmp_path, startup_prefetch_active=True) == TRANSFORMERS
    with pytest.raises(velo.InvalidError, match="unknown arguments"):
        sglang_names(tmp_path, new=2)


def test_shards_that_the_model_ignores_are_left_out(model: Path, tmp_path: Path) -> None:
    prepare(velo.put(model), tmp_path)
    for unused, expected in ((["output", "steps"], TRANSFORMERS[:2]), (TRANSFORMERS, TRANSFORMERS)):
        module = SimpleNamespace(is_unused_checkpoint_weight=unused.__contains__)
        loaded = dict(vllm_loader().get_all_weights(config(tmp_path, config_format="hf"), module))
        assert list(loaded) == expected and not loaded["embedding"].flags.writeable
