"""Runs the same calls of huggingface_hub against a hub and through a node, and compares the outcomes.

Usage: differential.py HUB NODE CASES. CASES is JSON: pairs of a repository and the tokens of its callers.
"""

import hashlib
import json
import sys
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import huggingface_hub as hub
from huggingface_hub.utils import disable_progress_bars


def digest(path: str | Path) -> str:
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()


def entries(found: Iterable[Any]) -> list[str]:
    return sorted(str([getattr(entry, field, None) for field in ("path", "size", "blob_id", "lfs")]) for entry in found)


def outcomes(endpoint: str, repo: str, token: str, cache: str) -> dict[str, object]:
    api = hub.HfApi(endpoint=endpoint, token=token or False)

    def download(path: str, revision: str = "main") -> str:
        return digest(api.hf_hub_download(repo, path, revision=revision, cache_dir=cache))

    def metadata() -> object:
        found = api.get_hf_file_metadata(url=hub.hf_hub_url(repo, "2.bin", endpoint=endpoint))
        return found.commit_hash, found.etag, found.size

    def info() -> object:
        found = api.model_info(repo)
        return found.sha, found.private, found.gated, found.siblings

    def snapshot() -> object:
        folder = Path(api.snapshot_download(repo, cache_dir=f"{cache}/snapshot", ignore_patterns="many/*"))
        return {str(path.relative_to(folder)): digest(path) for path in folder.rglob("*") if path.is_file()}

    calls: dict[str, Callable[[], object]] = {
        "card": lambda: download("README.md"),
        "small file": lambda: download("sub/config.json"),
        "large file": lambda: download("1.bin", "0" * 40),
        "missing file": lambda: download("none.json"),
        "absence is cached": lambda: hub.try_to_load_from_cache(repo, "none.json", cache) is hub._CACHED_NO_EXIST,
        "missing revision": lambda: download("README.md", "v9"),
        "metadata": metadata,
        "info": info,
        "refs": lambda: api.list_repo_refs(repo),
        "top folder": lambda: entries(api.list_repo_tree(repo)),
        "folder": lambda: entries(api.list_repo_tree(repo, "sub", expand=True)),
        "missing folder": lambda: entries(api.list_repo_tree(repo, "none")),
        "all files": lambda: entries(api.list_repo_tree(repo, recursive=True)),
        "paths": lambda: entries(api.get_paths_info(repo, ["1.bin", "sub", "none"])),
        "snapshot": snapshot,
    }
    results: dict[str, object] = {}
    for name, call in calls.items():
        try:
            results[name] = call()
        except Exception as error:
            results[name] = type(error).__name__
    return results


def main() -> None:
    direct, node, cases = sys.argv[1:]
    disable_progress_bars()
    for repo, tokens in json.loads(cases):
        for token in tokens:
            with tempfile.TemporaryDirectory() as cache:
                expected = outcomes(direct, repo, token, f"{cache}/direct")
                actual = outcomes(node, repo, token, f"{cache}/node")
            for call in expected:
                if actual[call] != expected[call]:
                    print(f"DIFFERENT {call}: {actual[call]!s:.300} instead of {expected[call]!s:.300}")
            snapshot = expected["snapshot"]
            print(repo, token or "anonymous", len(snapshot) if isinstance(snapshot, dict) else snapshot)


main()
