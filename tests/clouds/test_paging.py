"""Listings of more than one page."""

from collections.abc import Iterator
from functools import cache
from random import Random

import pytest
from changes import read_during_change
from comparison import Comparison
from proxy import Effect, Outage, busy, cut, drop, later_page
from services import Cloud, Files

PREFIX = "paged/"
# The last key of a page becomes a part of the next request.
FILLER = {f"m {index:04}+%&é.txt": str(index).encode() for index in range(1020)}
WITHOUT_FILLER = "--include=*.bin"


@cache
def fill(cloud: Cloud) -> None:
    cloud.put_all(PREFIX, FILLER)


@pytest.fixture
def ends(case: Comparison, random: Random) -> Iterator[Files]:
    """Moves the case to the shared prefix, and adds files to its first and last page."""
    fill(case.cloud)
    case.prefix = PREFIX
    yield case.store({path: random.randbytes(1000) for path in ("a.bin", "z.bin")})
    for key in [*case.cloud.sizes(PREFIX + "a"), *case.cloud.sizes(PREFIX + "z")]:
        case.cloud.delete(key)


@pytest.mark.slow
def test_all_keys(case: Comparison, ends: Files) -> None:
    case.read(FILLER | ends).expect(FILLER | ends)


def test_keys_around_the_end_of_a_page(case: Comparison, ends: Files) -> None:
    files = ends | {path: content for path, content in FILLER.items() if path.startswith(("m 099", "m 100"))}
    case.read(files, None, WITHOUT_FILLER, "--include=m 099*", "--include=m 100*").expect(files)


@pytest.mark.parametrize("effect", [cut, pytest.param(drop, marks=pytest.mark.slow), pytest.param(busy, marks=pytest.mark.slow)])
def test_outage_between_pages(case: Comparison, ends: Files, effect: Effect, random: Random) -> None:
    case.read(ends, Outage(later_page, effect, random.randint(1, 2)), WITHOUT_FILLER).expect(ends)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["rewrite", "rewrite_cached", "rename"])
def test_change_between_pages(case: Comparison, ends: Files, kind: str, random: Random) -> None:
    new = {path: random.randbytes(1000) for path in ends}
    if kind == "rename":
        new = {"a.bin": ends["a.bin"], "a2.bin": ends["z.bin"]}
    read_during_change(case, ends, new, later_page, WITHOUT_FILLER, is_cached=kind == "rewrite_cached")
