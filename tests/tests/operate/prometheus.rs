//! A real Prometheus that scrapes a cluster and evaluates the shipped rules.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use velo_tests::services::Service;
use velo_tests::{Cluster, wait_until};

use crate::browser::http;

/// A Prometheus process, killed on drop.
pub struct Prometheus {
    service: Service,
    started_at: Instant,
}

impl Prometheus {
    /// Starts Prometheus with a scrape interval of one second.
    pub fn start(cluster: &Cluster, deploy: &Path) -> Self {
        Self::with_labels(cluster, deploy, &[], "[{target_label: job, replacement: velo}]")
    }

    /// Like [`Self::start`], with the discovered labels of each node, and relabelling rules in YAML.
    pub fn with_labels(cluster: &Cluster, deploy: &Path, labels: &[Value], relabelling: &str) -> Self {
        let dir = cluster.path("prometheus");
        std::fs::create_dir(&dir).expect("a directory");
        let rules = std::fs::read_to_string(deploy.join("prometheus/velo.rules.yml")).expect("the rules");
        // Alerts fire after a second instead of minutes.
        let rules =
            rules.lines().map(|line| if line.trim().starts_with("for: ") { "        for: 1s" } else { line });
        std::fs::write(dir.join("rules.yml"), rules.collect::<Vec<_>>().join("\n")).expect("the rules");
        let mut config = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [{}]\nscrape_configs:\n",
            dir.join("rules.yml").display()
        );
        for (at, node) in cluster.nodes.iter().enumerate() {
            // Each node has its own token and needs its own job. Relabelling gives the job name of the rules.
            let _ = writeln!(
                config,
                "  - job_name: node{at}\n    authorization: {{credentials_file: {}}}\n\
                 \x20   static_configs: [{{targets: [\"{}\"], labels: {}}}]\n    relabel_configs: {relabelling}",
                node.dir.join("data/run/token").display(),
                node.http().expect("an HTTP address"),
                labels.get(at).unwrap_or(&Value::Null),
            );
        }
        std::fs::write(dir.join("prometheus.yml"), config).expect("a configuration");
        let service = Service::start(|port| {
            let mut command = Command::new("prometheus");
            command
                .arg(format!("--config.file={}", dir.join("prometheus.yml").display()))
                .arg(format!("--storage.tsdb.path={}", dir.join("data").display()))
                .arg(format!("--web.listen-address=127.0.0.1:{port}"));
            command
        });
        let prometheus = Self { service, started_at: Instant::now() };
        let up = || prometheus.query("count(up{job=\"velo\"} == 1)");
        let all = cluster.nodes.len().to_string();
        wait_until("prometheus reads all nodes", || up().is_some_and(|result| result[0]["value"][1] == *all));
        prometheus
    }

    /// Time since the start.
    pub fn age(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Whether an alert fires.
    pub fn fires(&self, alert: &str) -> bool {
        let firing = self.query(&format!("ALERTS{{alertname=\"{alert}\",alertstate=\"firing\"}}"));
        firing.is_some_and(|result| result.as_array().is_some_and(|alerts| !alerts.is_empty()))
    }

    /// Returns the result of a query, or `None` if Prometheus does not respond. Panics on an invalid query.
    pub fn query(&self, query: &str) -> Option<Value> {
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let host = self.service.address.to_string();
        let response = http("GET", &host, &format!("/api/v1/query?query={escaped}"), "", "").ok()?;
        let response: Value = serde_json::from_str(&response).ok()?;
        assert_ne!(response["status"], "error", "{query}: {response}");
        Some(response["data"]["result"].clone())
    }

    /// Returns the panel queries without data.
    pub fn empty_panels(&self, dashboards: &Path) -> Vec<String> {
        let mut queries = panel_queries(dashboards);
        queries.retain(|(_, query)| {
            self.query(query).is_none_or(|result| result.as_array().is_none_or(Vec::is_empty))
        });
        queries.iter().map(|(title, query)| format!("{title}: {query}")).collect()
    }
}

/// Returns the queries of all dashboards, each after the title of its panel.
pub fn panel_queries(dashboards: &Path) -> Vec<(String, String)> {
    let mut queries = Vec::new();
    for file in std::fs::read_dir(dashboards).expect("dashboards") {
        let text = std::fs::read(file.expect("a file").path()).expect("a dashboard");
        let dashboard: Value = serde_json::from_slice(&text).expect("JSON");
        for panel in dashboard["panels"].as_array().expect("panels") {
            for target in panel["targets"].as_array().into_iter().flatten() {
                let query = target["expr"].as_str().expect("a query");
                let query = query.replace("$__rate_interval", "10s").replace("$instance", ".*");
                queries.push((panel["title"].to_string(), query));
            }
        }
    }
    queries
}
