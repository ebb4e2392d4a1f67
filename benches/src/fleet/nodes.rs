//! Velo on the hosts of a fleet. Every run compares all bytes afterwards.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use velo_tests::content::same_file;
use velo_tests::{Cluster, Node, Settings};

use super::hosts::{Hosts, Run};
use crate::nodes::text;
use crate::tools;

/// Dozens of nodes share the memory of one machine.
const CONFIGURATION: &str = "[dataplane]\nmemory = \"64MiB\"\n[store]\nmin_free_percent = 0\n";

/// The number of nodes that start at once.
const WAVE: usize = 64;

/// The running nodes.
pub struct Fleet<'a> {
    hosts: &'a Hosts,
    cluster: Cluster,
}

impl<'a> Fleet<'a> {
    /// Starts the seed, and then the other nodes. Returns the time until they all see each other.
    pub fn start(hosts: &'a Hosts) -> anyhow::Result<(Self, f64)> {
        let settings = Settings { extra: CONFIGURATION.to_owned(), ..Settings::default() };
        let mut cluster = Cluster { nodes: Vec::new(), scratch: Hosts::scratch()? };
        for (index, host) in hosts.of_nodes().iter().enumerate() {
            let mut node = Node::new(&cluster.path(&format!("node{index}")), &settings);
            node.move_to(host, &settings);
            cluster.nodes.push(node);
        }
        let uses = cluster.nodes.len().to_string();
        let (seed, others) = cluster.nodes.split_first_mut().context("a fleet has a seed")?;
        seed.up(&["--init"]);
        let token = seed.json(&["cluster", "token", "--uses", &uses]);
        let address = seed.listen().context("the seed listens")?.to_string();
        let arguments = ["--join", &address, "--token", token["token"].as_str().context("a token")?];
        let started = Instant::now();
        for wave in others.chunks_mut(WAVE) {
            std::thread::scope(|scope| {
                wave.iter_mut().for_each(|node| _ = scope.spawn(|| node.up(&arguments)))
            });
        }
        cluster.wait_for_members();
        Ok((Self { hosts, cluster }, started.elapsed().as_secs_f64()))
    }

    /// The nodes, beginning with the seed.
    pub fn nodes(&self) -> &[Node] {
        &self.cluster.nodes
    }

    /// Puts a new file on the seed, and gets it on all other nodes.
    pub fn get_from_seed(&self, number: u64) -> anyhow::Result<Run> {
        let file = self.hosts.new_file("file", number);
        let name = format!("file:{number}");
        let seed = &self.cluster.nodes[0];
        seed.ok(&["put", text(&file)?, "--name", &name]);
        let before = seed.counter("fabric_sent_bytes_total");
        let run = self.get(&name, &self.cluster.nodes[1..], &file)?;
        Ok(Run { copies: self.copies(seed.counter("fabric_sent_bytes_total") - before), ..run })
    }

    /// Gets a new file from nginx on all nodes.
    pub fn get_from_web(&self, number: u64) -> anyhow::Result<Run> {
        let name = format!("web{number}");
        let scratch = Hosts::scratch()?;
        let host = self.hosts.of_server();
        let file = self.hosts.new_file(&name, u64::MAX - number);
        let log = scratch.path().join("sent");
        let address = SocketAddr::from((host.v4, 8080));
        let extra = format!(
            "log_format sent '$body_bytes_sent'; server {{ listen {address} default_server; root {}; access_log {} sent; }}",
            text(file.parent().context("a directory")?)?,
            text(&log)?
        );
        let server = host.run(|| tools::nginx_at(address, scratch.path(), scratch.path(), false, &extra))?;
        let run = self.get(&format!("http://{address}/{name}"), &self.cluster.nodes, &file)?;
        drop(server);
        fs::remove_file(file)?;
        let sent_bytes = fs::read_to_string(log)?.lines().map(str::parse::<u64>).sum::<Result<u64, _>>()?;
        Ok(Run { copies: self.copies(sent_bytes), ..run })
    }

    fn copies(&self, bytes: u64) -> f64 {
        bytes as f64 / self.hosts.setting.bytes() as f64
    }

    fn get(&self, source: &str, nodes: &[Node], expected: &Path) -> anyhow::Result<Run> {
        let deaths = || {
            self.cluster
                .nodes
                .iter()
                .map(|node| node.log().matches("a member is down").count())
                .sum::<usize>()
        };
        let copy = |node: &Node| node.dir.join("copy");
        let before = deaths();
        let get = |node: &Node| tools::run(&mut node.command(&["get", source, text(&copy(node))?]));
        let run = Run::of(|| {
            std::thread::scope(|scope| {
                let gets: Vec<_> = nodes.iter().map(|node| scope.spawn(move || get(node))).collect();
                gets.into_iter().try_for_each(|get| get.join().expect("no panic"))
            })
        })?;
        for node in nodes {
            ensure!(same_file(expected, &copy(node)), "{} differs from its source", copy(node).display());
            fs::remove_file(copy(node))?;
        }
        Ok(Run { deaths: deaths() - before, ..run })
    }
}
