"""The holes of a file in memory get their pages, or cause an error."""

import os
import tempfile

import pytest

import velo
from velo import holes
from velo.contents import Extent

MIB = 1 << 20


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_filled_file_has_no_holes(is_shared: bool) -> None:
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(4 * MIB)
        memory = Extent(file.fileno(), 5, 4 * MIB - 5).map_for_tensors(is_shared)

        holes.fill(memory, 0, MIB)
        assert holes.may_have_holes(file.fileno(), is_complete=True)
        holes.fill(memory, MIB, 1 << 40)
        assert not holes.may_have_holes(file.fileno(), is_complete=True)
        assert holes.may_have_holes(file.fileno(), is_complete=False)


def test_a_page_that_cannot_exist_is_an_error_and_no_signal() -> None:
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(MIB)
        memory = Extent(file.fileno(), 0, MIB).map()
        os.ftruncate(file.fileno(), 0)

        with pytest.raises(velo.VeloError, match="tmpfs"):
            holes.fill(memory, 0, MIB)
