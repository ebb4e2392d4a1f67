//! The state behind the access control of the HTTP ports. `velo_http_server::caller` applies it to requests.

mod authors;
mod tokens;

use std::sync::Arc;

use velo_peers::access::{AccessRequest, AccessResponse};
use velo_peers::messages::PeerResponse;
use velo_runtime::now_ms;

pub use self::authors::Authors;
pub use self::tokens::Tokens;
use crate::audit::Audit;
use crate::cluster::Cluster;
use crate::names::Names;
use crate::velod::VelodError;

/// The tokens, the authors of versions and the audit log.
pub struct Access {
    /// The access tokens of the cluster.
    pub tokens: Tokens,
    /// The callers that have changed names.
    pub authors: Authors,
    /// The audit log of this node.
    pub audit: Arc<Audit>,
    /// The setting `http.anonymous`.
    pub allows_anonymous: bool,
}

impl Access {
    pub(crate) async fn open(
        cluster: &Arc<Cluster>,
        names: &Arc<Names>,
        audit: Arc<Audit>,
        allows_anonymous: bool,
    ) -> Result<Self, VelodError> {
        let tokens = Tokens::open(Arc::clone(cluster)).await?;
        let authors = Authors::open(Arc::clone(cluster), Arc::clone(names)).await?;
        Ok(Self { tokens, authors, audit, allows_anonymous })
    }

    pub(crate) async fn handle(&self, request: AccessRequest) -> PeerResponse {
        let table = &self.tokens.table;
        PeerResponse::Access(match request {
            AccessRequest::Push(records) => {
                let results = (0..).zip(table.merge(records).await);
                let refused =
                    Vec::from_iter(results.filter_map(|(index, result)| Some((index, result.err()?.into()))));
                return if refused.is_empty() { PeerResponse::Done } else { PeerResponse::Refused(refused) };
            }
            AccessRequest::PushAuthors(authors) => {
                authors.into_iter().for_each(|(name, author)| _ = self.authors.insert(name, author));
                return PeerResponse::Done;
            }
            AccessRequest::Pull(digests) => AccessResponse::Records(table.lock().page(&digests, now_ms())),
            AccessRequest::IsRevoked(id) => {
                AccessResponse::Revoked(table.lock().get(&id).is_some_and(|token| token.is_revoked))
            }
            AccessRequest::Authors(name) => AccessResponse::Authors(self.authors.local(&name)),
        })
    }
}
