//! Compares `velo get` on a host without a node with curl and nginx, both over TLS.

use std::process::Command;

use anyhow::Context as _;
use velo_tests::{Cluster, Settings, velo_executable};

use super::{NAME, Run, timed_command};
use crate::nodes::{pids, put, text};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::tools;

const ROW: &str = "velo get without a node";

pub(super) fn row(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    if !report.is_selected(ROW) {
        return Ok(());
    }
    let nginx = match tools::nginx(run.scratch, run.source, true) {
        Ok(server) => server,
        Err(missing) => {
            report.note(format!("{ROW} is not measured: {missing}"));
            return Ok(());
        }
    };
    let pem = run.scratch.join("node.pem");
    let dest = run.scratch.join("dest");
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(&pem, identity.cert.pem() + &identity.signing_key.serialize_pem())?;
    let extra = format!("certificate = \"{}\"\n", text(&pem)?);
    let within = Some(run.scratch.to_owned());
    let cluster = Cluster::start_with(1, &Settings { extra, within, ..Settings::default() });
    let node = &cluster.nodes[0];
    let pids = pids(&cluster.nodes);
    put(node, run.big, &["--name", NAME])?;
    let mut get = Command::new(velo_executable());
    get.env("VELO_ACCESS_TOKEN", node.ok(&["token", "create", "reader", "--read", NAME]))
        .env("VELO_CA_FILE", &pem);
    get.args(["--server", &node.http().context("the node has no API")?.to_string(), "get", NAME]).arg(&dest);
    let mut curl = tools::curl(&nginx, true, "big", &dest);
    let work: Vec<Contender<'_>> = vec![
        ("velo get", Box::new(|| timed_command(&mut get, &pids, &dest))),
        ("curl", Box::new(|| timed_command(&mut curl, &nginx.pids, &dest))),
    ];
    let medians = rounds(run.rounds, run.big_bytes, work)?;
    let [ours, theirs] = [0, 1].map(|index| gb_per_s(run.big_bytes, medians[index]));
    let against = format!("nginx + curl with TLS {theirs:.2} GB/s");
    report.ratio(ROW, (ours, "GB/s"), against, ours / theirs, Thresholds { floor: None, goal: Some(1.0) });
    Ok(())
}
