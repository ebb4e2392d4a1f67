"""Changes a prefix while a client's request waits."""

from comparison import Comparison
from proxy import Fault, Trigger
from services import Files
from web import Request, Responder, Response


def change(case: Comparison, old: Files, new: Files) -> None:
    case.store({path: content for path, content in new.items() if old.get(path) != content})
    for path in old.keys() - new.keys():
        case.cloud.delete(case.prefix + path)


def read_during_change(
    case: Comparison, old: Files, new: Files, trigger: Trigger, *options: str, skip: int = 0, is_cached: bool = False
) -> None:
    """Checks that Velo delivers one of the two states. It may fail with the reason only if rclone delivers neither."""

    def hold(request: Request, forward: Responder) -> Response:
        change(case, old, new)
        return forward(request)

    fault = Fault(trigger, hold, skip=skip)
    theirs = case.rclone([old, new], fault, *options)
    change(case, new, old)
    if is_cached:
        case.node.get(case.cloud.url(case.prefix), "--keep-copy", *options).expect(old)
    ours = case.velo([old, new], fault, *options)
    if ours.status == 0 or theirs.equals(old) or theirs.equals(new):
        assert ours.equals(old) or ours.equals(new), (
            f"{ours} is no state: {sorted(ours.files)}, with new {ours.wrong(old)} and old {ours.wrong(new)}; rclone: {theirs}"
        )
    else:
        assert "changed" in ours.message, ours.message
    case.node.get(case.cloud.url(case.prefix), *options).expect(new)
