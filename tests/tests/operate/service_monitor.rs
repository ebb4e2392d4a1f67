//! The dashboards and the rules, with the labels that the chart's ServiceMonitor gives to pods.

use std::fs;

use serde_json::{Value, json};
use velo_tests::{Cluster, has_program, skip, wait_until};

use crate::deploy;
use crate::prometheus::{Prometheus, panel_queries};

/// Returns the chart's relabelling rules in the spelling of Prometheus.
fn chart_relabelling() -> String {
    let template =
        fs::read_to_string(deploy().join("helm/velo/templates/services.yaml")).expect("a template");
    let (_, rest) = template.split_once("relabelings:").expect("relabelling rules");
    let (rules, _) = rest.split_once("{{- end }}").expect("the end of the ServiceMonitor");
    rules.replace("sourceLabels", "source_labels").replace("targetLabel", "target_label")
}

fn pod(name: &str, component: &str) -> Value {
    json!({
        "pod": name,
        "__meta_kubernetes_pod_name": name,
        "__meta_kubernetes_pod_node_name": "host",
        "__meta_kubernetes_pod_label_app_kubernetes_io_component": component,
    })
}

#[test]
fn panels_and_rules_work_with_several_pods_on_one_host() {
    if !has_program("prometheus") {
        return skip("the ServiceMonitor: prometheus is missing");
    }
    // The series of a replaced pod overlap with those of its successor.
    let pods = [pod("velo-authority-0", "authority"), pod("velo-old", "node"), pod("velo-new", "node")];
    let cluster = Cluster::start(pods.len());
    let prometheus = Prometheus::with_labels(&cluster, &deploy(), &pods, &chart_relabelling());
    for (instance, count) in [("velo-authority-0", "1"), ("host", "2")] {
        let query = format!("count(rate(velo_pieces_verified_total{{instance='{instance}'}}[10s]))");
        wait_until(&format!("{count} pods have rates as {instance}"), || {
            prometheus.query(&query).is_some_and(|result| result[0]["value"][1] == count)
        });
    }
    for (title, query) in panel_queries(&deploy().join("grafana")) {
        assert!(prometheus.query(&format!("count({query})")).is_some(), "{title}: {query}");
    }
    let rules = fs::read_to_string(deploy().join("prometheus/velo.rules.yml")).expect("the rules");
    for query in rules.lines().filter_map(|line| line.trim().strip_prefix("expr: ")) {
        assert!(prometheus.query(&format!("count({query})")).is_some(), "{query}");
    }
}
