"""Checks the dashboards against a Prometheus that scrapes the chart's installation.

monitoring.py configure < monitor.json   prints the configuration that the ServiceMonitor stands for
monitoring.py query DASHBOARD…           runs the query of every panel
"""

import json
import os
import pathlib
import sys
import urllib.parse
import urllib.request

# These panels must show the transfer to the host n2.
WITH_DATA = {
    "Received by all nodes",
    "Received by fabric",
    "The ten nodes that receive most",
    "The ten nodes that send most",
    "How long they take",
    "How they end",
    "What limits them",
    "Received",
    "What transfers wait for",
}


def configure():
    monitor = json.load(sys.stdin)["spec"]
    [endpoint] = monitor["endpoints"]
    labels = ",".join(f"{key}={value}" for key, value in monitor["selector"]["matchLabels"].items())
    keys = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
    port = {"action": "keep", "sourceLabels": ["__meta_kubernetes_endpoint_port_name"], "regex": endpoint["port"]}
    rules = [{keys.get(key, key): value for key, value in rule.items()} for rule in [port, *endpoint["relabelings"]]]
    discovery = {
        "role": "endpoints",
        "kubeconfig_file": os.environ["KUBECONFIG"],
        "selectors": [{"role": "endpoints", "label": labels}],
    }
    job = {"job_name": "chart", "kubernetes_sd_configs": [discovery], "relabel_configs": rules}
    json.dump({"global": {"scrape_interval": "2s"}, "scrape_configs": [job]}, sys.stdout)


def values(expression):
    expression = expression.replace("$__rate_interval", "10m").replace("$instance", "n2")
    with urllib.request.urlopen(f"http://127.0.0.1:9090/api/v1/query?query={urllib.parse.quote(expression)}") as reply:
        return [float(series["value"][1]) for series in json.load(reply)["data"]["result"]]


def query():
    assert values('sum by (instance) (up{job="velo"})') == [1, 1, 1]
    panels = [panel for file in sys.argv[2:] for panel in json.loads(pathlib.Path(file).read_text())["panels"]]
    results = [(panel["title"], values(target["expr"])) for panel in panels for target in panel.get("targets", [])]
    empty = WITH_DATA - {title for title, result in results if any(value > 0 for value in result)}
    assert not (panels and empty), empty
    print(f"{len(results)} queries ran")


{"configure": configure, "query": query}[sys.argv[1]]()
