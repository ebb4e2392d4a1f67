//! Repair of content that this node lists as complete, but that is damaged or gone.

use std::fmt;

use velo_object::BlobId;
use velo_socket::{ErrorCode, Response};

use super::{Get, Request, elsewhere};
use crate::exit::Failure;
use crate::interrupt::Interrupt;
use crate::node::Node;

/// The limit for fetching one blob again. A disk that damages every copy must not cause an endless loop.
pub const MAX_REPAIRS: usize = 5;

/// The context of an error that a new copy of this blob can resolve.
#[derive(Debug, Clone, Copy)]
pub struct Damaged(pub BlobId);

impl Damaged {
    /// An error with this context, and the exit status for damage.
    pub fn error(blob: BlobId) -> anyhow::Error {
        Failure::integrity("check the disk, and run `velo verify`").context(Self(blob))
    }
}

impl fmt::Display for Damaged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this node's copy of {} is damaged", self.0)
    }
}

/// Has velod check these blobs and quarantine the damaged ones, so that they can be fetched again.
fn quarantine(node: &Node, blobs: &[BlobId], interrupt: &Interrupt) -> anyhow::Result<()> {
    for batch in blobs.chunks(4096) {
        for response in node.velod()?.stream(&velo_socket::Request::VerifyBlobs(batch.to_vec()))? {
            interrupt.check()?;
            // A daemon of an earlier release cannot do this. The error then points to `velo verify`.
            if response.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::Invalid)) {
                return Ok(());
            }
            let Response::Verifying { damaged, .. } = response? else { continue };
            for blob in damaged {
                node.output.warn(format!("{}: fetching it again", Damaged(blob)));
            }
        }
    }
    Ok(())
}

impl Get<'_> {
    /// Quarantines damaged blobs. Content of a URL is imported again, because no other node may have it.
    pub(super) fn discard(&mut self, blobs: &[BlobId], request: &Request) -> anyhow::Result<()> {
        quarantine(self.node, blobs, self.limits.interrupt)?;
        if let Some(url) = request.url.as_ref().filter(|_| !blobs.is_empty()) {
            elsewhere::import(self.node, url, &request.filter, self.limits.interrupt, self.progress)?;
        }
        Ok(())
    }

    /// Runs `attempt`, and repeats it after discarding each blob that it reports as [`Damaged`].
    pub fn repairing<T>(
        &mut self,
        request: &Request,
        mut attempt: impl FnMut(&mut Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut repaired = Vec::new();
        loop {
            let result = attempt(self);
            let Some(&Damaged(blob)) = result.as_ref().err().and_then(anyhow::Error::downcast_ref) else {
                return result;
            };
            if repaired.iter().filter(|earlier| **earlier == blob).count() == MAX_REPAIRS {
                return result;
            }
            repaired.push(blob);
            self.discard(&[blob], request)?;
        }
    }
}
