//! Handles the requests that list, set and release pins, and those that delete content. They need only the store.

use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::{ChainPin, ErrorCode, Owner, Request, Response, StoredFile};
use velo_store::{RemovalStats, Store, StoreError, TemporaryRoot};

use super::error;

/// Number of roots in one response.
const PAGE_ROOTS: usize = 10_000;

fn removed(RemovalStats { blobs, bytes, kept }: RemovalStats) -> Response {
    Response::Removed { blobs, bytes, kept }
}

fn blob_root(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

/// The handler of one connection's requests about roots.
#[derive(Debug)]
pub(super) struct RootRequests {
    store: Store,
    /// The owner from [`Request::PinAs`].
    owner: Option<Owner>,
    temporary_root: TemporaryRoot,
    /// The roots with a pin that ends with the connection.
    job_roots: Vec<ObjectId>,
}

impl RootRequests {
    /// Creates the handler for a new connection.
    pub(super) fn new(store: Store) -> Self {
        Self { store, owner: None, temporary_root: TemporaryRoot::default(), job_roots: Vec::new() }
    }

    /// Returns the owner for a pin that this connection is about to set.
    pub(super) fn owner_for(&mut self, root: ObjectId, default: Owner) -> Owner {
        let owner = self.owner.clone().unwrap_or(default);
        self.job_roots.extend((owner == Owner::Job).then_some(root));
        owner
    }

    /// Handles a request. One that does not concern roots gets [`ErrorCode::Invalid`].
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn handle(&mut self, request: Request) -> Result<Response, StoreError> {
        let store = self.store.clone();
        match request {
            Request::PinAs(owner) => self.owner = Some(owner),
            Request::BeginTemporaryRoot => self.temporary_root = store.temporary_root(),
            Request::Pin { root, pinned: true } => store.add_owner(root, self.owner_for(root, Owner::Pin))?,
            Request::Pin { root, pinned: false } => {
                let claims = store.owners_of(root)?.claims_to_unpin(None);
                if claims.is_empty() {
                    return Ok(Response::Error(error(
                        ErrorCode::NotFound,
                        format!("{root} is not pinned here"),
                    )));
                }
                claims.iter().try_for_each(|claim| store.release_owner(root, &claim.owner).map(drop))?;
            }
            Request::AddOwner(root, owner) => store.add_owner(root, owner)?,
            Request::ReleaseOwner(root, owner) => _ = store.release_owner(root, &owner)?,
            Request::PassClaim(root, claim, heirs) => store.pass_claim(root, &claim, &heirs)?,
            Request::Retire(claims) => store.retire(&claims)?,
            Request::Restore { root, retired, owner } => store.restore(root, &retired, owner)?,
            Request::SetPolicyPin { root, kept: true } => store.pin_for_policy(root)?,
            Request::SetPolicyPin { root, kept: false } => _ = store.release_owner(root, &Owner::Policy)?,
            Request::SetUploadPins { blobs, pinned } => store.set_upload_pins(&blobs, pinned)?,
            Request::PinChain { base, steps, pin } => {
                let version = blob_root(steps.last().map_or(base, |(_, target)| *target));
                let default = match pin {
                    ChainPin::Caller => Some(Owner::Put(None)),
                    ChainPin::Watch => Some(Owner::Watch(String::new())),
                    ChainPin::Existing => None,
                };
                store.pin_chain(base, &steps, default.map(|default| self.owner_for(version, default)))?;
            }
            Request::UnpinWatched(version) => {
                for owner in self.owner.iter().chain([&Owner::Watch(String::new())]) {
                    store.release_owner(blob_root(version), owner)?;
                }
            }
            Request::UnpinOlder(root, cutoff_ms) => _ = store.unpin_older(root, cutoff_ms)?,
            Request::EvictLast(blobs) => store.evict_last(&blobs)?,
            Request::Supersede(new, old) => store.supersede(&new, &old),
            request => return self.list_or_delete(request),
        }
        Ok(Response::Done)
    }

    fn list_or_delete(&self, request: Request) -> Result<Response, StoreError> {
        let store = &self.store;
        Ok(match request {
            Request::Pins => Response::Pins(store.pins()?),
            Request::PolicyPins => Response::Pins(store.policy_pins()),
            Request::IncompletePins => Response::Pins(store.incomplete_pins()),
            Request::UploadPins { after, limit } => Response::Ids(store.upload_pins(after, limit as usize)),
            Request::Roots(after) => Response::Roots(store.roots(after, PAGE_ROOTS)?),
            Request::OwnedRoots(after) => Response::Owned(store.owned_roots(after)?),
            Request::RetiredRoots(after) => Response::Owned(store.retired_roots(after)?),
            Request::OwnersOf(ids) => {
                let mut roots =
                    ids.into_iter().map(|id| store.owners_of(id)).collect::<Result<Vec<_>, _>>()?;
                roots.retain(|root| !root.claims.is_empty() || !root.retired.is_empty());
                Response::Owned(roots)
            }
            Request::Held(blobs) => {
                Response::Ids(blobs.into_iter().filter(|blob| store.has_hold(blob)).collect())
            }
            Request::Added(blobs) => {
                Response::Ids(blobs.into_iter().filter(|blob| self.temporary_root.covers(blob)).collect())
            }
            Request::ReleaseAdded(blobs) => removed(store.release_added(&self.temporary_root, &blobs)?),
            Request::Remove { root, .. } => removed(store.remove(root)?),
            Request::RemoveExcept { root, kept, cutoff_ms, .. } => {
                let mut claims = store.owners_of(root)?.claims_to_remove(None);
                claims.retain(|claim| claim.since_ms <= cutoff_ms);
                removed(store.free(root, &claims, &kept.into_iter().collect())?)
            }
            Request::Free { root, claims, kept, .. } => {
                removed(store.free(root, &claims, &kept.into_iter().collect())?)
            }
            Request::Evict { blobs, .. } => removed(store.remove_cached(&blobs)?),
            Request::EvictDrafts { .. } => removed(store.remove_unlisted()?),
            Request::Erase { blobs, .. } => removed(store.erase(&blobs)?),
            Request::Locate(blobs) => {
                let locate =
                    |blob| Ok(store.locate(blob)?.map(|(file, used_ms)| StoredFile { file, used_ms }));
                Response::Files(blobs.iter().map(locate).collect::<Result<_, StoreError>>()?)
            }
            _ => Response::Error(error(ErrorCode::Invalid, "the request does not concern roots")),
        })
    }
}

impl Drop for RootRequests {
    fn drop(&mut self) {
        for root in &self.job_roots {
            // After a failure, the next start releases it.
            let _ = self.store.release_owner(*root, &Owner::Job);
        }
    }
}
