//! Protocol bugs that the checker must find. They are injected into messages and storage, so the product has
//! no hooks for them.

use velo_peers::refs::paxos::{Message, Request, Response};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A proposer ignores the proposals that acceptors report in phase 1.
    IgnoreAccepted,
    /// A proposer counts a rejection in phase 2 as a vote.
    CountRejections,
    /// Accepted proposals do not survive a restart.
    VolatileProposals,
    /// A handover does not copy undecided proposals.
    HandoverWithoutProposals,
    /// A handover does not copy learned states.
    HandoverWithoutStates,
    /// Voters confirm their successors without recording them.
    ForgetElected,
    /// Compare-and-set falls back to a substitute.
    ExpectWithoutQuorum,
    /// The losers of conflicts do not survive a restart.
    VolatileLosers,
}

impl Bug {
    pub fn alter_request(self, request: &mut Message<Request>) {
        match (self, &request.body) {
            (Self::HandoverWithoutProposals, Request::Transfer(_)) => request.proposals.clear(),
            (Self::ForgetElected, Request::Elect(..)) => request.body = Request::Learn,
            _ => {}
        }
    }

    pub fn alter_response(self, request: &Request, response: &mut Message<Response>) {
        match (self, request, &mut response.body) {
            (Self::IgnoreAccepted, _, Response::Promised(..)) => response.proposals.clear(),
            (Self::CountRejections, Request::Accept, body) => *body = Response::Done,
            (Self::HandoverWithoutStates, _, Response::Differences { want, .. }) => {
                want.clear();
                response.learned.clear();
            }
            _ => {}
        }
    }
}
