//! The span of a request on the local socket.

use tracing::Span;
use velo_socket::Request;

/// Returns a span if the request adds, pins, removes or verifies content. The others are frequent, some come for each
/// piece, and they rarely log.
pub(super) fn of(request: &Request, client: &str) -> Span {
    let action = match request {
        Request::PutFiles { .. }
        | Request::PutPacks { .. }
        | Request::PutCommit { .. }
        | Request::PutInPlace { .. }
        | Request::RegisterInPlace { .. }
        | Request::Adopt { .. } => "put",
        Request::Ingest { .. } | Request::IngestSized { .. } => "ingest",
        Request::Pin { .. }
        | Request::PinAs(_)
        | Request::PinChain { .. }
        | Request::SetPolicyPin { .. }
        | Request::SetUploadPins { .. }
        | Request::AddOwner(..)
        | Request::Restore { .. } => "pin",
        Request::ReleaseOwner(..) | Request::Retire(_) | Request::UnpinOlder(..) => "unpin",
        Request::Remove { .. }
        | Request::RemoveExcept { .. }
        | Request::Erase { .. }
        | Request::Free { .. }
        | Request::Evict { .. }
        | Request::EvictLast(_)
        | Request::EvictDrafts { .. } => "remove",
        Request::Verify | Request::VerifyBlobs(_) => "verify",
        _ => return Span::none(),
    };
    velo_config::logging::spans::request(&format!("{action} for {client}"))
}
