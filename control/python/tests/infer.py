"""Writes the outputs of vLLM at its start and after each reload: ``infer.py RESULT OPTIONS [FOLDER…]``."""

import json
import sys
from pathlib import Path
from typing import Any

QUESTION = "What is the capital of France?"


def infer(model: Any) -> Any:
    """Returns an embedding, or an answer with the logarithm of its probability."""
    from vllm import SamplingParams

    if model.runner_type == "pooling":
        return model.embed(QUESTION)[0].outputs.embedding
    sampling = SamplingParams(temperature=0, max_tokens=12, logprobs=0)
    output = model.chat([{"role": "user", "content": QUESTION}], sampling)[0].outputs[0]
    return [output.text, output.cumulative_logprob]


if __name__ == "__main__":
    from vllm import LLM

    options = {"dtype": "bfloat16", **json.loads(sys.argv[2])}
    model = LLM(max_model_len=128, max_num_seqs=2, enforce_eager=True, enable_prefix_caching=False, **options)
    outputs = [infer(model)]
    for folder in sys.argv[3:]:
        model.collective_rpc("reload_weights", kwargs={"weights_path": folder})
        outputs.append(infer(model))
    Path(sys.argv[1]).write_text(json.dumps(outputs))
