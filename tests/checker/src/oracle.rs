//! The checks of the promises. Each compares the model with the observed disks.

use std::collections::BTreeSet;

use velo_object::BlobId;

use crate::content::{Content, Item, Shape, is_packed};
use crate::disks::{self, Disks, Presence};
use crate::manifest::Saved;
use crate::model::fleet::AMPLE_BYTES;
use crate::model::{Claim, Model, Owner, Place};
use crate::operation::{Action, Call, Caller, KEYS, Name, UPLOAD_NAME};
use crate::report::{Promise, Verdict, variant_name};
use crate::world::{NodeIndex, World, zone_name};

/// The time that the cluster gets to notice that a node is unreachable. Requests may fail meanwhile.
pub const DETECTION_MS: u64 = 15_000;

/// Checks the copies that a successful call has confirmed.
pub fn confirmed_copies(model: &Model, call: Call) -> Vec<Verdict> {
    let check = |(item, owner, copies)| {
        let kind = format!("{} confirms too much for {}", variant_name(&call.action), variant_name(&owner));
        let details = || format!("{copies} copies were confirmed, but {}", model.describe(item));
        Promise::ConfirmedCopies.requires(model.counted_copies(item) >= copies, kind, details)
    };
    model
        .confirmations(call)
        .into_iter()
        .filter(|(item, ..)| !model.doomed.contains(item))
        .map(check)
        .collect()
}

/// Returns the version that the origin must have when a call has succeeded, because its name has a backup with `--ack`.
pub fn acknowledged_version(model: &Model, call: Call) -> Option<(Name, Item)> {
    let (name, item) = call.action.version().filter(|_| call.action.input().is_some())?;
    let is_sure = model.fleet.is_informed(call.node) && !model.doomed.contains(&item);
    (is_sure && model.backup.policy(name) == Some(true)).then_some((name, item))
}

/// Checks that the origin marks a version as saved.
pub fn is_saved(model: &Model, name: Name, item: Item) -> Verdict {
    let id = model.catalog[item].id.to_string();
    let holds = model.own_saved().any(|saved| saved.name == name && saved.id == id);
    Promise::Backup.requires(holds, "an acknowledged version is not saved", || {
        format!("{name}: {}", model.describe(item))
    })
}

pub fn holds(model: &Model, claim: &Claim) -> bool {
    let content = &model.catalog[claim.item];
    match claim.place {
        Place::Node(node) => model.disks.presence(node, content) == Presence::Pinned,
        Place::Anywhere => {
            model.disks.is_in_origin(content) || !model.disks.holders(content, Presence::Pinned).is_empty()
        }
        Place::Copies(copies) => model.counted_copies(claim.item) >= copies,
    }
}

/// Checks all claims. Several promises protect each, so `occasion` names the one that the last operation tested.
pub fn claims(model: &Model, occasion: Option<Promise>) -> Vec<Verdict> {
    let check = |claim: &Claim| {
        let promise = occasion.unwrap_or(match (claim.owner, claim.place) {
            (Owner::NamePolicy(name), _) if model.names.current.certain(name) != Some(claim.item) => {
                Promise::Rules
            }
            (_, Place::Copies(_)) => Promise::Survival,
            _ if !model.fleet.is_calm() => Promise::Faults,
            (Owner::Version(name), _) if model.names.possible_rules(name) != [None] => Promise::Rules,
            _ => Promise::Owners,
        });
        if holds(model, claim) {
            return Verdict { promise, failure: None };
        }
        let loss =
            if model.disks.has_complete_copy(&model.catalog[claim.item]) { "a copy" } else { "all copies" };
        let kind = format!("{} loses {loss}", variant_name(&claim.owner));
        promise.requires(false, kind, || format!("{claim:?}, but {}", model.describe(claim.item)))
    };
    let saved = model.backup.saved.iter().map(|&(name, item)| saved_version(model, name, item));
    model.claims.iter().map(check).chain(saved).chain(marks(model)).chain(lost_clusters(model)).collect()
}

/// Checks that the backups of earlier clusters stay as they were.
pub fn lost_clusters(model: &Model) -> Vec<Verdict> {
    let check = |saved: &Saved| {
        let kind = "the version of a lost cluster is released";
        Promise::Backup.requires(model.disks.saved.contains(saved), kind, || format!("{saved:?}"))
    };
    model.backup.lost.iter().flat_map(|lost| &lost.saved).map(check).collect()
}

/// Checks that the origin has the objects of each version that it marks as saved, except those that have expired.
pub fn marks(model: &Model) -> Vec<Verdict> {
    let check = |saved: &Saved| {
        let is_missing = |(blob, size_bytes): &(&BlobId, &u64)| {
            model.disks.origin_sizes.get(blob) != Some(size_bytes) && !model.backup.expired.contains(blob)
        };
        let missing = saved.objects.iter().find(is_missing).map(|(blob, _)| blob);
        let missing = missing.or(saved.split_packs.difference(&model.disks.indexed_packs).next());
        Promise::Backup.requires(missing.is_none(), "a marked version lacks an object", || {
            format!("{}@{} lacks {missing:?}", saved.name, saved.version)
        })
    };
    model.disks.saved.iter().map(check).collect()
}

/// Checks that the origin has a saved version, except for the blobs that have expired there.
pub fn saved_version(model: &Model, name: &str, item: Item) -> Verdict {
    let blobs = &model.disks.origin | &model.backup.expired;
    let is_complete = model.catalog[item].blobs.iter().all(|&blob| model.disks.produces(&blobs, blob));
    Promise::Backup.requires(is_complete, "a saved version is incomplete", || {
        format!("{name}: {}", model.describe(item))
    })
}

/// Checks that the `current` versions which had a complete copy `before` an action still have one.
pub fn last_copies(model: &Model, before: &Disks, current: &[Item], action: Action) -> Vec<Verdict> {
    let check = |&item: &Item| {
        let content = &model.catalog[item];
        let kind = format!("{} removes a last copy", variant_name(&action));
        let details = || format!("{item:?} is gone; before, {}", before.describe(content));
        Promise::LastCopy.requires(model.disks.has_complete_copy(content), kind, details)
    };
    let existed =
        |item: &&Item| !model.doomed.contains(item) && before.has_complete_copy(&model.catalog[**item]);
    current.iter().filter(existed).map(check).collect()
}

/// Checks that no node has pinned anything since `before`.
pub fn nothing_moved(model: &Model, before: &Disks) -> Vec<Verdict> {
    let check = |&item: &Item| {
        let content = &model.catalog[item];
        let earlier = before.holders(content, Presence::Pinned);
        let holds = model.disks.holders(content, Presence::Pinned).iter().all(|node| earlier.contains(node));
        let details = || format!("{}, but was pinned on {earlier:?}", model.describe(item));
        Promise::Leaving.requires(holds, "a restart moves content", details)
    };
    // The publication of uploads, which may be due, copies the small ones into a pack.
    let is_published = |content: &Content| content.shape == Shape::Object && is_packed(&content.root);
    model.written.iter().filter(|&&item| !is_published(&model.catalog[item])).map(check).collect()
}

/// Checks that no running node can build erased content, or has any bytes that only this content had.
pub fn erasure(model: &Model, world: &impl World) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    // The cluster cannot tell a short-lived node that is cut off from one that has ended.
    // It must erase when it is back. Each side of a partition takes the other for down, and that view
    // outlasts the partition briefly.
    let is_reunited = world.now_ms() >= model.fleet.reunited_ms;
    let nodes = model
        .fleet
        .select(|node| node.is_up && (node.is_informed && is_reunited || !node.settings.is_short_lived));
    for node in nodes.into_iter().filter(|_| !model.erased.is_empty()) {
        let found = disks::search(&world.data_dir(node), &model.erased_marks(node));
        for &item in model.erased.difference(&model.fleet.members[&node].restored) {
            let content = &model.catalog[item];
            let is_complete = model.disks.presence(node, content) > Presence::Incomplete;
            let file = found.as_ref().filter(|(_, mark)| content.marks.contains(mark)).map(|(path, _)| path);
            let kind = format!(
                "a purged {:?} stays {}",
                content.shape,
                if is_complete { "whole" } else { "in part" }
            );
            let details = || format!("node {node} has it (file: {file:?}); {}", model.describe(item));
            verdicts.push(Promise::Purges.requires(!is_complete && file.is_none(), kind, details));
        }
    }
    verdicts
}

/// Lists the copies that the policies must reach in a healthy cluster. Lost content needs none.
pub fn policy_goals(model: &Model, now_ms: u64) -> Vec<(Item, Owner, usize)> {
    let spacious = spacious_nodes(model).len();
    let mut goals = Vec::new();
    for &item in model.written.difference(&model.doomed) {
        if model.disks.holders(&model.catalog[item], Presence::Cached).is_empty() {
            continue;
        }
        let of_names = model.names.of(item).into_iter().map(Owner::NamePolicy);
        for owner in of_names.chain(KEYS.map(Owner::UploadPolicy)).chain([Owner::IdPolicy]) {
            let copies = model.required_copies(item, owner, now_ms).min(spacious);
            goals.extend((copies > 0).then_some((item, owner, copies)));
        }
    }
    goals
}

fn spacious_nodes(model: &Model) -> Vec<NodeIndex> {
    let mut nodes = model.fleet.counting();
    nodes.retain(|node| model.fleet.members[node].settings.capacity_bytes == AMPLE_BYTES);
    nodes
}

/// Returns the zone in which a policy surely requires a copy.
fn required_zone(model: &Model, owner: Owner) -> Option<String> {
    let Owner::NamePolicy(name) = owner else { return None };
    let zones = model.names.policy_values(name, |policy| policy.zone);
    zones.reduce(|a, b| a.filter(|_| a == b)).flatten().map(zone_name)
}

/// Checks that the policies have their copies, in as many zones as possible.
pub fn repair(model: &Model, now_ms: u64) -> Vec<Verdict> {
    let zones = model.fleet.zones(&spacious_nodes(model));
    let check = |(item, owner, copies): (Item, Owner, usize)| {
        let promise = match owner {
            Owner::NamePolicy(name) if model.names.current.certain(name) != Some(item) => Promise::Rules,
            _ => Promise::Survival,
        };
        let in_origin = usize::from(model.disks.is_in_origin(&model.catalog[item]));
        let holding_zones = model.fleet.zones(&model.counted_holders(item));
        let is_spread = holding_zones.len() + in_origin >= copies.min(zones.len())
            && required_zone(model, owner)
                .is_none_or(|zone| !zones.contains(&*zone) || holding_zones.contains(&*zone));
        let has_copies = model.counted_copies(item) >= copies;
        let kind =
            format!("{} gets too few {}", variant_name(&owner), if has_copies { "zones" } else { "copies" });
        let details = || format!("{owner:?} needs {copies} copies, but {}", model.describe(item));
        promise.requires(has_copies && is_spread, kind, details)
    };
    policy_goals(model, now_ms).into_iter().map(check).collect()
}

/// Checks that content without an owner is no longer pinned, so that a node can evict it.
pub fn release(model: &Model, now_ms: u64) -> Vec<Verdict> {
    let check = |&item: &Item| {
        let content = &model.catalog[item];
        let is_pinned = |node| model.disks.stored(node, content.id.blob) == Presence::Pinned;
        let kind = format!("a {:?} without an owner stays pinned", content.shape);
        Promise::Space.requires(!model.fleet.up().into_iter().any(is_pinned), kind, || model.describe(item))
    };
    let (owned, unowned): (Vec<Item>, Vec<Item>) =
        model.written.iter().partition(|&&item| may_have_owner(model, item, now_ms));
    let blob = |item: &Item| model.catalog[*item].id.blob;
    let is_base = |item: &&Item| {
        model.catalog[**item].shape == Shape::Image
            && owned.iter().any(|image| model.disks.builds_on(blob(image), blob(item)))
    };
    unowned.iter().filter(|item| !is_base(item)).map(check).collect()
}

fn may_have_owner(model: &Model, item: Item, now_ms: u64) -> bool {
    let by_shape = match model.catalog[item].shape {
        Shape::Object => {
            !model.uploaded.contains(&item)
                || model.names.contested.contains(UPLOAD_NAME)
                || model.names.possible_rules(UPLOAD_NAME) != [None]
                || KEYS.iter().any(|key| model.objects.possible(key).contains(&Some(item)))
                || has_lost_object(model)
        }
        _ => false,
    };
    // A follower keeps its version until it has the next one.
    let awaits_successor = |name| {
        let current = model.names.current.certain(name);
        model.names.may_have_policy(name)
            && current.is_some_and(|current| model.counted_holders(current).is_empty())
    };
    by_shape
        || model.possible_pins.iter().any(|(pinned, _)| *pinned == item)
        || model.moved.iter().any(|(_, moved)| *moved == item)
        || model.may_have_id_policy(item)
        || model
            .names
            .of(item)
            .into_iter()
            .any(|name| !model.names.releases(name, item, now_ms) || awaits_successor(name))
}

/// Returns whether the uploads may be impossible to publish, so that their last version stays current.
fn has_lost_object(model: &Model) -> bool {
    let mut objects = KEYS.iter().flat_map(|key| model.objects.possible(key)).flatten();
    objects.any(|item| !model.disks.has_complete_copy(&model.catalog[item]))
}

/// Returns whether a node has space for some content once it has evicted all that has no owner.
fn has_space(model: &Model, node: NodeIndex, item: Item) -> bool {
    let names = &model.names.current;
    let current = names.keys().into_iter().flat_map(|name| names.possible(name)).flatten();
    let protected = BTreeSet::from_iter(current.flat_map(|item| &model.catalog[item].blobs).copied());
    // The rest is for transfers that run meanwhile.
    let usable_bytes = model.fleet.members[&node].settings.capacity_bytes / 4 * 3;
    model.disks.needed_bytes(node, &protected) + model.catalog[item].size_bytes() <= usable_bytes
}

/// Returns whether content must stay, and is on a healthy node.
pub fn is_readable(model: &Model, item: Item) -> bool {
    let holders = model.disks.holders(&model.catalog[item], Presence::Pinned);
    model.claims.iter().any(|claim| claim.item == item)
        && holders.iter().any(|&node| model.fleet.is_informed(node))
}

/// Returns the promise by which a call must succeed in the present state, if there is one.
pub fn success_promised(model: &Model, call: Call, now_ms: u64) -> Option<Promise> {
    let fleet = &model.fleet;
    if !fleet.is_informed(call.node)
        || now_ms < fleet.last_fault_ms + DETECTION_MS
        || !model.purging.is_empty()
        || call.payer().is_some_and(|team| model.names.may_have_quota(team))
    {
        return None;
    }
    let healthy = spacious_nodes(model).into_iter().filter(|&node| fleet.is_informed(node)).count();
    let can_save = !model.backup.may_acknowledge || fleet.is_calm() && !fleet.is_origin_down;
    let can_acknowledge =
        |name| can_save && model.names.policy_values(name, |policy| policy.ack).all(|ack| ack <= healthy);
    let fits = |item| has_space(model, call.node, item);
    let is_possible = match call.action {
        Action::Put { item, .. } if model.catalog[item].shape == Shape::Ballast => {
            return fits(item).then_some(Promise::Space);
        }
        Action::Get { item, .. } | Action::Pin { item } => {
            return (is_readable(model, item) && fits(item)).then_some(Promise::Owners);
        }
        Action::GetObject { item, key } => {
            let is_current = model.objects.certain(key) == Some(item);
            return (is_current && is_readable(model, item) && fits(item)).then_some(Promise::Owners);
        }
        Action::Put { item, copies, to_origin, .. } => {
            fits(item) && copies <= Some(healthy) && !(to_origin && fleet.is_origin_down)
        }
        Action::PutImage { item, base, .. } => fits(item) && is_readable(model, base),
        Action::Upload { item, .. } => fits(item) && can_acknowledge(UPLOAD_NAME),
        Action::Import { .. } => fleet.has_ample_space(),
        Action::SetName { item, .. } => call.caller == Caller::Local && is_readable(model, item),
        Action::Rollback { item, name } => model.names.keeps(name, item, now_ms) && is_readable(model, item),
        Action::PurgeName { with_origin: true, .. } if fleet.is_origin_down => false,
        Action::PurgeName { name, .. } => {
            let is_exclusive =
                model.names.current.certain(name).is_some_and(|item| model.names.of(item).len() == 1);
            is_exclusive && fleet.is_calm() && fleet.has_ample_space() && fleet.members.len() == fleet.joined
        }
        Action::WarmAll { item } => fleet.is_calm() && fleet.has_ample_space() && is_readable(model, item),
        Action::Leave { .. } if fleet.members.values().any(|member| !member.settings.is_short_lived) => {
            let has_successors = policy_goals(model, now_ms).iter().all(|(.., copies)| *copies < healthy);
            fleet.is_calm() && fleet.has_ample_space() && fleet.recent_losses == 0 && has_successors
        }
        _ => false,
    };
    (is_possible && call.action.version().is_none_or(|(name, _)| can_acknowledge(name)))
        .then_some(Promise::Progress)
}
