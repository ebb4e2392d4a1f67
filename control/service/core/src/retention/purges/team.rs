//! Limits the purge of a team to the content that nobody else uses.

use std::collections::BTreeSet;
use std::sync::Arc;

use velo_object::ObjectId;
use velo_peers::access::{Right, Token, TokenId};
use velo_peers::refs::RefName;
use velo_peers::replication::Requester;
use velo_peers::retention::order::{Relation, Users};

use super::context::Context;

/// The names and tokens that a lead administers.
pub struct Team {
    /// The lead's token.
    pub lead: Arc<Token>,
    /// The tokens that write only to the lead's names.
    pub tokens: Vec<TokenId>,
}

impl Team {
    pub(super) fn owns(&self, name: &RefName) -> bool {
        self.lead.allows(Right::Administer, name.as_str())
    }

    /// Returns the content that others have as a version, unless they have purged it, or in a policy.
    pub(super) fn foreign(&self, context: &Context, users: &Users) -> BTreeSet<ObjectId> {
        let named = users.uses.iter().filter(|used| {
            let orders = context.log.concerning(used.id, Some(&used.name));
            let is_purged = used.relation == Relation::Removed
                && orders.iter().any(|(_, order)| order.name() == Some(&used.name) && order.covers(used));
            !self.owns(&used.name) && !is_purged
        });
        let is_foreign = |requester: &Requester| match requester {
            Requester::Operator => false,
            Requester::Token(token) => !self.tokens.contains(token),
            Requester::Version { name, .. } => !self.owns(name),
        };
        let policies = &context.replication.id_policies;
        let demanded = users.policies.keys().filter(|id| policies.shares_of(**id).keys().any(is_foreign));
        named.map(|used| used.id).chain(demanded.copied()).collect()
    }
}
