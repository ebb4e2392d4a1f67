"""SGLang on the CPU. It takes several GB, so only `tests/run --full` installs it."""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import Put
from models import make_gpt2

from velo import Node

GENERATE = Path(__file__).parent / "generate_sglang.py"

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("sglang"), reason="sglang is not installed")


def test_tokens_are_those_of_the_default_loader(put: Put, first: Node, second: Node, tmp_path: Path, new_name: str) -> None:
    """SGLang starts with weights of another node. Then it changes between two versions, from Velo and from plain files."""
    environment = {
        **os.environ,
        "VELO_DATA_DIR": str(second.data_dir),
        # Otherwise SGLang contacts a public address to find its own IP, and the hub to find the model.
        "SGLANG_HOST_IP": "127.0.0.1",
        "HF_HUB_OFFLINE": "1",
        "TORCHDYNAMO_DISABLE": "1",
    }
    for version in (1, 2):
        # Llama needs SGLang's kernels, of which PyPI has no build for the CPU.
        make_gpt2(tmp_path / f"plain-{version}", version)
        put(tmp_path / f"plain-{version}", f"{new_name}-{version}")
        words = [sys.executable, "-m", "velo.sglang", f"{new_name}-{version}", str(tmp_path / f"velo-{version}")]
        # On the second node, this would start the transfer.
        subprocess.run(words, env={**environment, "VELO_DATA_DIR": str(first.data_dir)}, check=True)
    words = [sys.executable, str(GENERATE), *(str(tmp_path / name) for name in ("velo-1", "velo-2", "plain-1", "plain-2"))]
    with (tmp_path / "log").open("w") as log:
        status = subprocess.run(words, env=environment, stdout=log, stderr=log).returncode
    output = (tmp_path / "log").read_text()
    assert status == 0, output
    tokens = json.loads(output.partition("\ntokens:")[2].splitlines()[0])
    assert tokens[:2] == tokens[2:]
    assert tokens[0] != tokens[1]
    assert [len(answer) for answer in tokens[0]] == [12, 12]
    assert output.count("Loading the weights of tree:") == 2
