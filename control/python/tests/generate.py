"""Generates tokens with vLLM and prints them: ``generate.py MODEL LOAD-FORMAT [compile] [stages]``.

With ``stages`` it prints instead what each rank has loaded. ``LLM_OPTIONS`` may have further arguments of ``LLM`` as JSON.
"""

import json
import os
import sys
from typing import Any, Dict


def describe_stage(model: Any) -> Dict[str, Any]:
    """Returns the sum of each parameter, and whether Velo selects the first and the last layer for this rank."""
    from velo.vllm import _needed_by

    layers = [_needed_by(model, None)(f"model.layers.{layer}.mlp.up_proj.weight") for layer in (0, 3)]
    return {"layers": layers, "sums": {name: tensor.double().sum().item() for name, tensor in model.named_parameters()}}


if __name__ == "__main__":
    os.environ["VLLM_ALLOW_INSECURE_SERIALIZATION"] = str(int("stages" in sys.argv[3:]))
    from vllm import LLM, SamplingParams

    model = LLM(
        sys.argv[1],
        load_format=sys.argv[2],
        dtype="bfloat16",
        max_model_len=128,
        max_num_seqs=2,
        enforce_eager="compile" not in sys.argv[3:],
        block_size=32,
        **json.loads(os.environ.get("LLM_OPTIONS", "{}")),
    )
    if "stages" in sys.argv[3:]:
        result = model.apply_model(describe_stage)
    else:
        answers = model.generate(["w1 w2 w3", "w9 w200"], SamplingParams(temperature=0, max_tokens=12, ignore_eos=True))
        result = [list(answer.outputs[0].token_ids) for answer in answers]
    print(json.dumps(result))
