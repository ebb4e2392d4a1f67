//! Compares the usage that Velo reports for each team with what the team keeps from eviction on the disks.

use std::collections::BTreeMap;

use velo_api::PrefixUsage;
use velo_object::BlobId;

use super::Run;
use crate::client::bucket::Bucket;
use crate::content::{Item, Shape};
use crate::disks::Presence;
use crate::model::Model;
use crate::operation::{KEYS, TEAMS, UPLOAD_NAME, team_of};
use crate::report::{Promise, Verdict};
use crate::world::World;

/// Returns the size of the different files of some contents, with their tables.
fn total_bytes(model: &Model, items: &[Item]) -> u64 {
    let contents = items.iter().map(|&item| &model.catalog[item]);
    let files =
        contents.flat_map(|content| content.files.iter().map(|(_, bytes)| bytes).chain([&content.root]));
    BTreeMap::from_iter(files.map(|bytes| (BlobId::of(bytes), bytes.len() as u64))).values().sum()
}

/// Returns the pinned content that a team surely keeps, because nobody else can be the cause of its pins.
fn surely_kept(model: &Model, team: usize) -> Vec<Item> {
    let is_kept = |item: &Item| {
        let content = &model.catalog[*item];
        let mut keepers = model.keepers.range((*item, None)..=(*item, Some(usize::MAX)));
        // A base of an image counts as a part of that image.
        content.shape != Shape::Image
            && keepers.clone().next().is_some()
            && keepers.all(|(_, keeper)| *keeper == Some(team))
            && !model.disks.holders(content, Presence::Pinned).is_empty()
    };
    model.catalog.items().filter(is_kept).collect()
}

/// Returns the content that a team has tried to keep, and that is pinned or is one of its objects, with its bases.
fn possibly_kept(model: &Model, team: usize) -> Vec<Item> {
    let is_kept = |item: &Item| {
        let content = &model.catalog[*item];
        model.fleet.up().into_iter().any(|node| model.disks.stored(node, content.id.blob) == Presence::Pinned)
            || !model.disks.holders(content, Presence::Pinned).is_empty()
            || KEYS.iter().any(|key| model.objects.possible(key).contains(&Some(*item)))
    };
    let tried = model.catalog.items().filter(|item| model.keepers.contains(&(*item, Some(team))));
    let kept = Vec::from_iter(tried.filter(is_kept));
    let blob = |item: Item| model.catalog[item].id.blob;
    let is_part = |part: &Item| kept.iter().any(|item| model.disks.builds_on(blob(*item), blob(*part)));
    model.catalog.items().filter(is_part).collect()
}

pub(super) async fn compare<W: World>(run: &Run<'_, W>) -> Vec<Verdict> {
    let model = &run.model;
    let mut verdicts = Vec::new();
    for (team, prefix) in TEAMS.into_iter().enumerate() {
        let usage: PrefixUsage = match run.api(model.fleet.authority).get(&format!("prefixes/{prefix}")).await
        {
            Ok(usage) => usage,
            Err(error) => {
                return vec![Promise::Usage.requires(false, "it is unknown", || format!("{error:#}"))];
            }
        };
        // The versions that Velo makes of uploads are not in the catalog.
        let published = usage.items.iter().filter(|item| model.catalog.find(&item.id).is_none());
        let published_bytes: u64 = published.map(|item| item.bytes).sum();
        let [surely, possibly] = [surely_kept(model, team), possibly_kept(model, team)];
        let details = |items: &[Item]| {
            let kept = Vec::from_iter(items.iter().map(|&item| model.describe(item)));
            let paid = usage.items.iter().filter_map(|item| model.catalog.find(&item.id));
            let paid = Vec::from_iter(paid.map(|item| model.describe(item)));
            format!("{} bytes in {kept:#?}, but {paid:#?} in {usage:#?}", total_bytes(model, items))
        };
        let is_enough = usage.used_bytes >= total_bytes(model, &surely);
        let excess_bytes = usage.used_bytes.saturating_sub(total_bytes(model, &possibly) + published_bytes);
        // The parts of an unfinished upload take space of their own, even if the store has the same bytes.
        let bucket = Bucket(run.api(model.fleet.authority));
        let is_justified = excess_bytes == 0
            || team == team_of(UPLOAD_NAME)
                && bucket.unfinished_bytes().await.is_ok_and(|bytes| excess_bytes <= bytes);
        verdicts.push(
            Promise::Usage.requires(is_enough, "a team keeps more than it pays for", || details(&surely)),
        );
        verdicts.push(
            Promise::Usage
                .requires(is_justified, "a team pays for more than it keeps", || details(&possibly)),
        );
    }
    verdicts
}
