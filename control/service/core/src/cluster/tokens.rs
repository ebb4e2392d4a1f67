//! Gives the other holders of the authority a share of each large join token, so that it survives its maker.
//!
//! The uses are divided and not copied. So holders admit nodes without asking each other, and never too many. A holder
//! that has spent its share forwards joins to the others.

use velo_authority::AuthorityError;
use velo_object::NodeId;
use velo_peers::authority::TokenShares;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::signed::Signed;
use velo_runtime::{boxed, now_ms};

use super::admission::Admission;
use crate::peers::CALL_TIMEOUT;

impl Admission {
    /// Sends each running holder the shares that it has not confirmed. A failure is repaired by the next call.
    #[boxed]
    pub async fn share_tokens(&self) {
        let Some(local_authority) = self.authority() else { return };
        let (authority, tokens) = &*local_authority;
        let holders: Vec<NodeId> = {
            let roster = self.cluster.roster();
            let running = roster.authority_holders().filter(|entry| self.cluster.is_active(entry));
            running.map(|entry| entry.member.node()).filter(|node| *node != self.node).collect()
        };
        if let Err(error) = tokens.divide(&holders, now_ms()) {
            return tracing::warn!(%error, "cannot share join tokens with the other holders of the authority");
        }
        for holder in holders {
            let shares = tokens.unconfirmed(holder, now_ms());
            if shares.is_empty() {
                continue;
            }
            let statement = TokenShares { holder, shares };
            let request = PeerRequest::ShareTokens(authority.signer().sign(&statement));
            let confirmed = match self.cluster.peers.request(holder, &request, CALL_TIMEOUT).await {
                Ok(PeerResponse::Done) => {
                    tokens.confirm(holder, &statement.shares).map_err(|error| error.to_string())
                }
                Ok(_) => Err(self.cluster.peers.unexpected(holder).to_string()),
                Err(error) => Err(error.to_string()),
            };
            if let Err(error) = confirmed {
                tracing::debug!(
                    error,
                    "a holder of the authority has not confirmed its share of join tokens"
                );
            }
        }
    }

    /// Stores shares that the authority has signed for this node.
    pub(crate) fn accept_token_shares(&self, signed: &Signed) -> Result<(), AuthorityError> {
        let local_authority = self.require_authority()?;
        let (authority, tokens) = &*local_authority;
        match signed.open_by::<TokenShares>(authority.signer().public()) {
            Ok(statement) if statement.holder == self.node => tokens.accept(&statement.shares, now_ms()),
            _ => Err(AuthorityError::Refused(
                "the authority has not signed these tokens for this node".to_owned(),
            )),
        }
    }
}
