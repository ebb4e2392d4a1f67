"""One rank of an FSDP2 trainer on the CPU: ``train.py MODEL GATHERED NAME STEPS``. It prints the ids of its versions."""

import json
import os
import sys

import torch
from torch import distributed
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import LlamaForCausalLM

import velo

if __name__ == "__main__":
    folder, gathered, name, steps = sys.argv[1:]
    distributed.init_process_group(
        "gloo", init_method=f"file://{gathered}.rendezvous", rank=int(os.environ["RANK"]), world_size=2
    )
    model, mesh = LlamaForCausalLM.from_pretrained(folder, dtype=torch.bfloat16), init_device_mesh("cpu", (2,))
    for module in [*model.model.layers, model]:
        fully_shard(module, mesh=mesh)
    errors = []
    for attempt in (
        lambda: velo.publish(model.state_dict(), name),
        lambda: velo.publish_distributed(model.state_dict(), name, node=velo.Node("/absent") if distributed.get_rank() else None),
        lambda: velo.publish_distributed({f"only.{distributed.get_rank()}": model.lm_head.weight}, name),
        lambda: velo.publish_distributed({"plain": torch.full((3,), distributed.get_rank())}, name),
        lambda: velo.publish_distributed(model.state_dict(), f"{name}.{distributed.get_rank()}"),
        lambda: velo.publish_distributed({"state": None}, name),
        lambda: velo.load_into(name, {"plain": torch.empty(3, device="meta")}),
    ):
        try:
            attempt()
        except velo.VeloError as error:
            errors.append(str(error))
    optimizer, ids = torch.optim.SGD(model.parameters(), lr=1e-3), []
    for _ in range(int(steps)):
        tokens = torch.randint(3, 256, (2, 16), generator=torch.Generator().manual_seed(distributed.get_rank()))
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        ids.append(velo.publish_distributed(model.state_dict(), name, keep=2))
    state = {key: tensor.full_tensor() for key, tensor in model.state_dict().items()}
    restored = {key: torch.zeros_like(tensor) for key, tensor in model.state_dict().items()}
    # This reads a copy on the rank's own node, because the test counts the bytes that the nodes receive.
    velo.load_into(velo.publish(state, f"copy/{distributed.get_rank()}"), restored)
    assert all(restored[key].to_local().equal(tensor.to_local()) for key, tensor in model.state_dict().items())
    if distributed.get_rank() == 0:
        plain = LlamaForCausalLM.from_pretrained(folder, dtype=torch.bfloat16)
        plain.load_state_dict(state)
        plain.save_pretrained(gathered)
    print(json.dumps({"ids": ids, "errors": errors}))
    distributed.destroy_process_group()
