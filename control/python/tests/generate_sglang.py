"""Prints the tokens that SGLang generates with a model, and after each update of its weights: ``generate_sglang.py FOLDER…``."""

import json
import sys

from cluster import wait_until

if __name__ == "__main__":
    from sglang import Engine

    engine = Engine(
        model_path=sys.argv[1],
        device="cpu",
        dtype="bfloat16",
        attention_backend="torch_native",
        disable_overlap_schedule=True,
        max_total_tokens=512,
        log_level="info",
    )
    tokens: list[object] = []
    for folder in sys.argv[1:]:
        if tokens:
            # Answers arrive before the scheduler has ended their requests, and until then updates fail.
            wait_until("SGLang is idle", lambda: engine.flush_cache().success)
            succeeded, message, *_ = engine.update_weights_from_disk(folder)
            assert succeeded, message
        answers = engine.generate(["w1 w2 w3", "w9 w200"], {"temperature": 0, "max_new_tokens": 12, "ignore_eos": True})
        tokens.append([answer["output_ids"] for answer in answers])
    print("tokens:", json.dumps(tokens), flush=True)
    engine.shutdown()
