//! Handles the requests that list, set and release pins, and those that delete content.

use velo_socket::{ChainPin, ErrorCode, Request, Response, Root, StoredFile};
use velo_store::{RemovalStats, Store, StoreError};

use super::error;

/// Number of roots in one response.
const PAGE_ROOTS: usize = 10_000;

fn removed(RemovalStats { blobs, bytes, kept }: RemovalStats) -> Response {
    Response::Removed { blobs, bytes, kept }
}

fn root(
    velo_store::Root { id, since_ms, by_user, by_policy, by_watch, by_upload }: velo_store::Root,
) -> Root {
    Root { id, since_ms, by_user, by_policy, by_watch, by_upload }
}

pub(super) fn handle(store: &Store, request: Request) -> Result<Response, StoreError> {
    let done = |()| Response::Done;
    Ok(match request {
        Request::Pin { root, pinned: true } => store.pin(root).map(done)?,
        Request::Pin { root, pinned: false } => match store.unpin(root)? {
            true => Response::Done,
            false => Response::Error(error(ErrorCode::NotFound, format!("{root} is not pinned here"))),
        },
        Request::SetPolicyPin { root, kept: true } => store.pin_for_policy(root).map(done)?,
        Request::SetPolicyPin { root, kept: false } => store.unpin_for_policy(root).map(drop).map(done)?,
        Request::SetUploadPins { blobs, pinned } => store.set_upload_pins(&blobs, pinned).map(done)?,
        Request::PinChain { base, steps, pin } => {
            let pin = match pin {
                ChainPin::Caller => velo_store::ChainPin::Caller,
                ChainPin::Watch => velo_store::ChainPin::Watch,
                ChainPin::Existing => velo_store::ChainPin::Existing,
            };
            store.pin_chain(base, &steps, pin).map(done)?
        }
        Request::UnpinWatched(version) => store.unpin_watched(version).map(done)?,
        Request::Pins => Response::Pins(store.pins()?),
        Request::PolicyPins => Response::Pins(store.policy_pins()),
        Request::IncompletePins => Response::Pins(store.incomplete_pins()),
        Request::UploadPins { after, limit } => Response::Ids(store.upload_pins(after, limit as usize)),
        Request::Roots(after) => {
            Response::Roots(store.roots(after, PAGE_ROOTS)?.into_iter().map(root).collect())
        }
        Request::Held(blobs) => {
            Response::Ids(blobs.into_iter().filter(|blob| store.has_hold(blob)).collect())
        }
        Request::Remove { root } => removed(store.remove(root)?),
        Request::RemoveExcept(root, kept, cutoff_ms) => {
            removed(store.remove_except(root, &kept.into_iter().collect(), cutoff_ms)?)
        }
        Request::UnpinOlder(root, cutoff_ms) => store.unpin_older(root, cutoff_ms).map(drop).map(done)?,
        Request::Evict { blobs } => removed(store.remove_cached(&blobs)?),
        Request::EvictDrafts => removed(store.remove_unlisted()?),
        Request::Erase(blobs) => removed(store.erase(&blobs)?),
        Request::EvictLast(blobs) => store.evict_last(&blobs).map(done)?,
        Request::Locate(blobs) => {
            let locate = |blob| Ok(store.locate(blob)?.map(|(file, used_ms)| StoredFile { file, used_ms }));
            Response::Files(blobs.iter().map(locate).collect::<Result<_, StoreError>>()?)
        }
        _ => Response::Error(error(ErrorCode::Invalid, "the request does not concern roots")),
    })
}
