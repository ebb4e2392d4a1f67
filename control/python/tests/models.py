"""Small random models and a compiler for the tests of inference engines."""

from pathlib import Path
from typing import Any, Dict


def make_tokenizer(folder: Path) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = ["<unk>", "<s>", "</s>", *(f"w{at}" for at in range(253))]
    tokenizer = Tokenizer(models.WordLevel({word: at for at, word in enumerate(words)}, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token="<unk>", bos_token="<s>", eos_token="</s>")
    wrapped.save_pretrained(folder)


def make_gpt2(folder: Path, seed: int) -> None:
    import torch
    from transformers import GPT2Config, GPT2LMHeadModel

    make_tokenizer(folder)
    torch.manual_seed(seed)
    # With the usual small weights, it would only repeat its input.
    config = GPT2Config(vocab_size=256, n_embd=256, n_layer=2, n_head=4, initializer_range=0.2, bos_token_id=1, eos_token_id=2)
    GPT2LMHeadModel(config).to(torch.bfloat16).save_pretrained(folder, max_shard_size="2MB")


def make_llama(folder: Path) -> None:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    make_tokenizer(folder)
    torch.manual_seed(1)
    config = LlamaConfig(
        vocab_size=256,
        hidden_size=256,
        intermediate_size=512,
        num_hidden_layers=4,
        num_attention_heads=8,
        num_key_value_heads=8,
        max_position_embeddings=256,
        bos_token_id=1,
        eos_token_id=2,
    )
    LlamaForCausalLM(config).to(torch.bfloat16).save_pretrained(folder, max_shard_size="2MB")


def make_kind(folder: Path, kind: str, seed: int) -> Dict[str, Any]:
    """Saves a model that is dense, tied, quantized or has experts, and returns its tensors."""
    import torch
    from safetensors.torch import load, save_file
    from transformers import AutoConfig, AutoModelForCausalLM

    make_tokenizer(folder)
    torch.manual_seed(seed)
    sizes = dict(
        vocab_size=256, hidden_size=256, intermediate_size=256, num_hidden_layers=2, num_attention_heads=4, num_key_value_heads=4
    )
    config = AutoConfig.for_model(
        "mixtral" if kind == "experts" else "llama", tie_word_embeddings=kind == "tied", initializer_range=0.1, **sizes
    )
    model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder)
    tensors = dict(load((folder / "model.safetensors").read_bytes()))
    if kind == "quantized":
        for name in [name for name in tensors if name.endswith("proj.weight")]:
            tensors[name + "_scale"] = torch.full((256, 1), 0.004 + seed / 1000)
            tensors[name] = (tensors[name] / tensors[name + "_scale"]).to(torch.int8)
        save_file(tensors, folder / "model.safetensors")
        scheme = {
            "targets": ["Linear"],
            "weights": {"strategy": "channel"},
            "input_activations": {"strategy": "token", "dynamic": True},
        }
        model.config.quantization_config = {
            "quant_method": "compressed-tensors",
            "format": "int-quantized",
            "config_groups": {"w8a8": scheme},
            "ignore": ["lm_head"],
        }
        model.config.save_pretrained(folder)
    return tensors


def counting_compiler(folder: Path) -> Path:
    """A C++ compiler that notes its arguments in ``$TMPDIR/compiled``."""
    compiler = folder / "g++"
    compiler.write_text('#!/bin/sh\necho "$*" >> "$TMPDIR/compiled"\nexec /usr/bin/env g++ "$@"\n')
    compiler.chmod(0o755)
    return compiler
