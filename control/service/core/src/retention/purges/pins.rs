//! The pins that a purge releases. Those of policies and uploads end through their own services.

use std::collections::{BTreeMap, BTreeSet};

use velo_object::ObjectId;
use velo_socket::{Claim, Owner};

use crate::velod::{Velod, VelodError};

/// The claims on each root that has any.
pub(super) type Pins = BTreeMap<ObjectId, Vec<Claim>>;

pub(super) async fn of(velod: &Velod, ids: &BTreeSet<ObjectId>) -> Result<Pins, VelodError> {
    let mut pins = Pins::new();
    for mut root in velod.owners_of(&Vec::from_iter(ids.iter().copied())).await? {
        root.claims.retain(|claim| !matches!(claim.owner, Owner::Policy | Owner::Upload));
        pins.extend((!root.claims.is_empty()).then_some((root.id, root.claims)));
    }
    Ok(pins)
}

/// Releases the claims, except those that were renewed meanwhile.
pub(super) async fn release(velod: &Velod, pins: &Pins) -> Result<(), VelodError> {
    for (root, claims) in pins {
        for claim in claims {
            velod.pass_claim(*root, claim.clone(), Vec::new()).await?;
        }
    }
    Ok(())
}
