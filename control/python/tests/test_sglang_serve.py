"""The command `sglang serve` of docs/python.md, on the CPU. Only `tests/run --full` installs SGLang."""

import importlib.util
import os
from pathlib import Path
from typing import List, Tuple

import pytest
from cluster import two_nodes
from models import make_gpt2
from servers import Completion, documented, run, serving, shell_of

OPTIONS = "--device cpu --dtype bfloat16 --attention-backend torch_native --disable-overlap-schedule --max-total-tokens 512"
VARIABLES = {
    # Otherwise SGLang contacts a public address to find its own IP, and the hub to find the model.
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "TORCHDYNAMO_DISABLE": "1",
}
# Selects the rendezvous method of torch. With TCP, torch listens on all addresses.
MEETING = "SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("sglang"), reason="sglang is not installed")


def test_completions_are_those_of_plain_files(tmp_path: Path) -> None:
    """The weights are on another node when SGLang starts."""
    # Llama needs SGLang's kernels, of which PyPI has no build for the CPU.
    make_gpt2(tmp_path / "llama-3", 1)
    with two_nodes(tmp_path) as (first, second):
        shell = shell_of(first.node, tmp_path / "home", VARIABLES)
        run(documented("velo put "), tmp_path, shell)
        # On the second node, this would start the transfer.
        run(documented("python -m velo.sglang "), tmp_path, shell)

        def serve(command: str) -> Tuple[List[Completion], bool]:
            """The completions, and whether Velo loaded the weights."""
            variables = {**VARIABLES, MEETING: f"file://{tmp_path}/meeting-{os.urandom(4).hex()}"}
            with serving(f"{command} {OPTIONS}", tmp_path, shell_of(second.node, tmp_path / "home", variables)) as server:
                return server.completions(), "Loading the weights of tree:" in server.log.read_text()

        completions, by_velo = serve(documented("sglang serve "))
        assert by_velo
        assert serve("sglang serve --model-path ./llama-3") == (completions, False)
