"""Small random models and a compiler for the tests of inference engines."""

from pathlib import Path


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


def counting_compiler(folder: Path) -> Path:
    """A C++ compiler that notes its arguments in ``$TMPDIR/compiled``."""
    compiler = folder / "g++"
    compiler.write_text('#!/bin/sh\necho "$*" >> "$TMPDIR/compiled"\nexec /usr/bin/env g++ "$@"\n')
    compiler.chmod(0o755)
    return compiler
