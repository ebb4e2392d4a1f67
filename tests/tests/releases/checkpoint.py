"""Saves a step of a small checkpoint, or checks that a name has it: `checkpoint.py save|load NAME STEP`."""

import sys

import torch
import torch.distributed.checkpoint as dcp
from velo.checkpoint import Reader, Writer

action, name, step = sys.argv[1], sys.argv[2], int(sys.argv[3])
weight = torch.arange(64, dtype=torch.float32).reshape(8, 8) * step
if action == "save":
    dcp.save({"weight": weight, "step": step}, storage_writer=Writer(name))
else:
    state = {"weight": torch.zeros(8, 8), "step": 0}
    dcp.load(state, storage_reader=Reader(name))
    assert state["step"] == step and torch.equal(state["weight"], weight), state
