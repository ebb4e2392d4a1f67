//! Repeats a job under a rule, and checks that nothing grows with the number of its runs.
//!
//! The job has names of its own, which the model does not follow. It ends a run, because it changes the whole cluster.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use tokio::time::{Instant, sleep};
use velo_api::RefView;

use super::{Run, backup};
use crate::client;
use crate::disks::files_below;
use crate::operation::{Action, Name, Rule};
use crate::report::Promise;
use crate::world::{NodeIndex, World};

const PREFIX: Name = "job/*";
/// The name that each run creates and removes.
const RUNS: [Name; 6] = ["job/run-1", "job/run-2", "job/run-3", "job/run-4", "job/run-5", "job/run-6"];
/// The time within which a cluster must have freed what it no longer needs.
const DEADLINE: Duration = Duration::from_secs(120);
/// The longest pause between two passes of the collector of uploads.
const COLLECTOR_PAUSE: Duration = Duration::from_secs(60);

/// The amounts that must stay bounded, with their names.
type Amounts = [(&'static str, u64); 4];

pub(super) async fn repeat_job<W: World>(run: &mut Run<'_, W>) -> Result<()> {
    let nodes = run.model.fleet.counting();
    let Some(&node) = nodes.first().filter(|_| run.model.fleet.has_ample_space()) else { return Ok(()) };
    // The manual's step for a lost node. Until then, it may return with any content.
    run.revoke_former_nodes().await?;
    perform(run, node, Action::Keep { names: PREFIX, rule: Some(Rule { versions: 2, age_ms: 0 }) }).await?;
    run.api(node).set(&format!("backup/policies/{PREFIX}"), Some(json!({ "ack": true }))).await?;

    // A late pin of earlier uploads would pass for growth.
    if run.model.objects.was_any_written() {
        sleep(COLLECTOR_PAUSE).await;
    }
    let (first, second) = RUNS.split_at(RUNS.len() / 2);
    repeat(run, node, first).await?;
    // An amount that is measured too early only makes the bound looser.
    let bounds = clean_up(run, node).await?;
    repeat(run, node, second).await?;
    let started_at = Instant::now();
    let amounts = loop {
        let amounts = clean_up(run, node).await?;
        if amounts.iter().zip(bounds).all(|(amount, bound)| amount.1 <= bound.1) {
            break amounts;
        }
        if started_at.elapsed() >= DEADLINE {
            run.log_pins().await;
            break amounts;
        }
    };
    run.report.record(amounts.into_iter().zip(bounds).map(|((what, amount), (_, bound))| {
        Promise::Growth
            .requires(amount <= bound, format!("the {what} grow"), || format!("from {bound} to {amount}"))
    }));
    Ok(())
}

async fn perform<W: World>(run: &mut Run<'_, W>, node: NodeIndex, action: Action) -> Result<()> {
    run.log(format!("n{node} {action:?}"));
    Box::pin(client::perform(run.api(node), &run.model.catalog, action, ""))
        .await
        .context("a repeated job fails")
}

/// Runs the job once for each name, and lets a day pass.
async fn repeat<W: World>(run: &mut Run<'_, W>, node: NodeIndex, names: &[Name]) -> Result<()> {
    let mut model = None;
    for &name in names {
        let next_model = run.generator.job_output(&mut run.model, "job/model", model);
        model = next_model.input();
        for action in [next_model, run.generator.job_output(&mut run.model, name, model)] {
            perform(run, node, action).await?;
        }
        perform(run, node, Action::RemoveName { name }).await?;
        // A complete image, and two changes.
        let mut base = None;
        for _ in 0..3 {
            let action = run.generator.image_after(&mut run.model, base, "job/image");
            perform(run, node, action).await?;
            base = action.input();
        }
    }
    run.pass_day().await;
    Ok(())
}

/// Prunes the backup. The list of peers omits lost short-lived nodes, so an operator revokes those that a refusal names.
async fn prune_backup<W: World>(run: &mut Run<'_, W>, node: NodeIndex) -> Result<()> {
    let Err(refusal) = backup::prune(run.api(node)).await else { return Ok(()) };
    let text = format!("{refusal:#}");
    let fleet = &run.model.fleet;
    let lost = (0..fleet.joined).filter(|node| !fleet.members.contains_key(node));
    let named = Vec::from_iter(
        lost.map(|node| format!("n{node}")).filter(|name| text.contains(&format!(" {name} ("))),
    );
    if named.is_empty() {
        return Err(refusal);
    }
    for name in named {
        run.log(format!("  the lost node {name} is revoked"));
        run.api(run.model.fleet.authority).post("cluster/revoke", json!({ "node": name })).await?;
    }
    backup::prune(run.api(node)).await
}

/// Deletes all cache and all released versions, and measures what is left.
async fn clean_up<W: World>(run: &mut Run<'_, W>, node: NodeIndex) -> Result<Amounts> {
    for node in run.model.fleet.up() {
        client::perform(
            run.api(node),
            &run.model.catalog,
            Action::Prune { all: true, old_versions: false },
            "",
        )
        .await?;
    }
    prune_backup(run, node).await?;
    sleep(Duration::from_secs(5)).await;
    run.observe().await?;
    let names: Vec<RefView> = run.api(node).get("refs").await?;
    let sizes = run.model.disks.stored_sizes();
    run.log(format!("  the stored blobs take {sizes:?}"));
    let objects = files_below(&run.origin_files()).len();
    Ok([
        ("names", names.len() as u64),
        ("pins", run.model.disks.pin_count()),
        ("bytes", sizes.iter().sum()),
        ("objects of the origin", objects as u64),
    ])
}
