import os
from pathlib import Path

import pytest

import velo
from velo import location


@pytest.fixture(autouse=True)
def empty_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in list(os.environ):
        if name.startswith(("VELO_", "XDG_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))


def test_the_rules_of_the_command(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Checks the sources in order of increasing precedence."""
    monkeypatch.setenv("XDG_DATA_HOME", "/base")
    assert location.data_dir() == Path("/base/velo")
    config = tmp_path / "velo.toml"
    config.write_text('[node]\ndata_dir = "/configured"\n')
    monkeypatch.setenv("VELO_CONFIG", str(config))
    assert location.data_dir() == Path("/configured")
    monkeypatch.setenv("VELO_NODE_DATA_DIR", "/variable/")
    assert location.data_dir() == Path("/variable")
    monkeypatch.setenv("VELO_INSTANCE", "2")
    assert location.data_dir() == Path("/variable-2")
    monkeypatch.setenv("VELO_DATA_DIR", "/given")
    assert location.data_dir() == Path("/given")


def test_a_broken_configuration_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for text in ("[node", None):
        config = tmp_path / f"{text is None}.toml"
        if text is not None:
            config.write_text(text)
        monkeypatch.setenv("VELO_CONFIG", str(config))
        with pytest.raises(velo.InvalidError, match=str(config)):
            location.data_dir()
