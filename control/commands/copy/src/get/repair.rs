//! Repair of content that this node lists as complete, but that is damaged or gone.

use velo_context::exit::{self, Failure};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_object::BlobId;
use velo_socket::{Client, Response};

use super::source::{Damaged, MAX_REPAIRS};
use super::{Get, Request, import, missing_blobs};

/// Has velod check these blobs and quarantine the damaged ones, so that they can be fetched again.
pub fn quarantine(node: &Node, blobs: &[BlobId], interrupt: &Interrupt) -> anyhow::Result<()> {
    for batch in blobs.chunks(4096) {
        for response in node.velod()?.stream(&velo_socket::Request::VerifyBlobs(batch.to_vec()))? {
            interrupt.check()?;
            let Response::Verifying { damaged, .. } = response? else { continue };
            for blob in damaged {
                node.output.warn(format!("{}: fetching it again", Damaged(blob)));
            }
        }
    }
    Ok(())
}

/// The local copies that a command has found to be unusable.
#[derive(Debug, Default)]
pub struct UnusableCopies {
    /// The blobs that were passed to [`quarantine`].
    discarded: Vec<BlobId>,
    /// Those of them that could not be read from the store.
    pub(super) unreadable: Vec<BlobId>,
}

impl UnusableCopies {
    /// Reports a failed repair by its cause, as release 0.14.0 did: damage has the exit status 5, and a
    /// deleted file of the store has 3. Only damaged files increase [`quarantined_files`].
    pub(super) fn explain(
        &self,
        error: anyhow::Error,
        velod: &mut Client,
        quarantined_before: u64,
    ) -> anyhow::Error {
        if exit::status(&error) != exit::UNREACHABLE {
            return error;
        }
        let is_damage = quarantined_files(velod).is_ok_and(|count| count > quarantined_before);
        let suspects = if is_damage { &self.discarded } else { &self.unreadable };
        match missing_blobs(velod, suspects.iter().copied()).unwrap_or_default().first() {
            Some(&blob) if is_damage => Failure::integrity(format!("{}: {error:#}", Damaged(blob))),
            Some(blob) => Failure::not_found(format!("{blob} is missing from the store: {error:#}")),
            None => error,
        }
    }
}

/// Returns the number of files that velod has quarantined since its start.
pub(super) fn quarantined_files(velod: &mut Client) -> anyhow::Result<u64> {
    let counters = velod.status()?.counters;
    Ok(counters.iter().find(|(name, _)| name == "store_quarantined_total").map_or(0, |(_, count)| *count))
}

impl Get<'_> {
    /// Quarantines damaged blobs. Content of a URL is imported again, because no other node may have it.
    pub(super) fn discard(&mut self, blobs: &[BlobId], request: &Request) -> anyhow::Result<()> {
        self.unusable_copies.discarded.extend(blobs);
        quarantine(self.node, blobs, self.limits.interrupt)?;
        if let Some(url) = request.url.as_ref().filter(|_| !blobs.is_empty()) {
            import::import(self.node, url, &request.filter, self.limits.interrupt, self.progress)?;
        }
        Ok(())
    }

    /// Runs `attempt`, and repeats it after discarding each blob that it reports as `Damaged`.
    pub fn with_repair<T>(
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
            self.unusable_copies.unreadable.push(blob);
            self.discard(&[blob], request)?;
        }
    }
}
