#!/usr/bin/env python3
"""Renders the Helm chart with Helm's own library and checks every manifest against the schemas of Kubernetes.

    pip install -r deploy/check-requirements.txt
    python3 deploy/check.py

Each set of values below is one way that people install it. Of the objects for the Prometheus operator, only the form is
checked. The values of all releases must still have an effect.
"""

import copy
import pathlib
import re
import sys
import tomllib
from collections.abc import Iterator
from typing import Any

import jsonschema
import kubernetes_validate
import yaml
from helm_python import Chart
from helm_python.chart import lint

FOLDER = pathlib.Path(__file__).parent / "helm/velo"
KUBERNETES = ["1.29", "1.34"]
GLOBAL_KINDS = re.compile("ClusterRole|ValidatingAdmissionPolicy|CSIDriver|PriorityClass|CustomResourceDefinition")
DIGEST = "sha256:" + "0123456789abcdef" * 4
DEVICE_PLUGIN = {"rdma": True, "rdmaResources": {"vpc.amazonaws.com/efa": 4}}
VALUES = {
    "as it is": {},
    "everything on": {
        "node": {
            "hugePages": "1Gi",
            "rdma": True,
            "tolerations": [{"key": "dedicated", "operator": "Exists"}],
            "nodeSelector": {"pool": "gpu"},
            "disks": ["/mnt/nvme0", "/mnt/nvme1"],
            "ephemeralLabels": ["karpenter.sh/capacity-type=spot"],
        },
        "etcd": {"endpoints": ["http://etcd.default:2379"], "fenced": ["models/"]},
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "networkPolicy": {"metricsFrom": [{"namespaceSelector": {}}]},
        "config": '[log]\nformat = "json"\n',
        "content": [{"name": "llama", "source": "hf://org/model", "nodeSelector": {"pool": "gpu"}}],
        "endpoints": {name: {"enabled": True} for name in ["hub", "s3", "git", "packages", "builds"]},
        "oci": {"enabled": True},
        "teams": {"a": {}, "b": {"quota": "2TB", "copies": 2, "read": ["a/*"], "serviceAccounts": {"s": {"read": ["b"]}}}},
        "alerts": {"enabled": True, "labels": {"release": "prometheus"}},
        "dashboards": {"enabled": True},
        "ipv6": True,
        "leaving": {"budget": True, "strict": True},
        "token": {"namespaces": ["team"]},
        "env": [{"name": "AWS_REGION", "value": "eu-west-1"}, {"name": "VELO_HTTP_ANONYMOUS", "value": "false"}],
        "envFrom": [{"secretRef": {"name": "credentials"}}],
        "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/ca"}],
        "imagePullSecrets": [{"name": "registry"}],
        "image": {"digest": DIGEST},
        "podLabels": {"cost-centre": 4711},
        "podAnnotations": {"sidecar.istio.io/inject": False},
        "csi": {"enabled": True, "urls": True, "allow": {"team": ["models/*"]}, "resources": {"limits": {"memory": "1Gi"}}},
    },
    "with a device plugin": {"node": DEVICE_PLUGIN | {"nodeSelector": {"pool": "gpu"}}},
    "with a memory tier": {"node": {"memory": "1.5Ti"}},
    "with a memory tier and no limit": {"node": {"memory": "200 GB", "resources": {"requests": None, "limits": None}}},
    "without the host's network": {"node": {"hostNetwork": False}, "networkPolicy": {"enabled": False}},
    # As `helm upgrade --reuse-values` renders it for an installation of 0.15.0.
    "without node.joinSecret": {"node": {"joinSecret": None}},
    "without the values for leaving": {"leaving": None},
    "without the values of 0.17.0": dict.fromkeys(["teams", "contentResource", "priorityClass", "alerts", "dashboards"]),
    "without the resource": {"teams": {"a": {}}, "contentResource": False, "priorityClass": False},
    "with leaving turned off": {"leaving": {"enabled": False}},
    "with the chart's Secret as node.joinSecret": {"node": {"joinSecret": "velo-token"}},
}
RELEASED = {
    path.parent.name: yaml.safe_load(path.read_text())
    for path in FOLDER.parents[2].glob("tests/tests/releases/*/values.yaml")
}
VALUES |= {f"values of {version}": values for version, values in RELEASED.items()}
# Values that defeat a promise or leave pods that cannot start, each with a part of its remedy.
HARMFUL = [
    ({"node": {"tolerations": [{"operator": "Exists"}]}}, "list the keys"),
    ({"node": {"tolerations": [{"operator": "Exists", "effect": "NoSchedule"}]}}, "list the keys"),
    ({"node": {"tolerations": [{"key": "karpenter.sh/disrupted"}]}}, "list the keys"),
    ({"serviceAccount": {"annotations": {"iam.gke.io/gcp-service-account": "a"}}}, "node.hostNetwork=false"),
    ({"node": DEVICE_PLUGIN}, "Select the hosts with cards"),
    ({"teams": {"a": {}}, "token": {"namespaces": ["a"]}}, "Remove it from token.namespaces"),
    ({"teams": {"a": {}}, "endpoints": {"git": {"enabled": True}}}, "VELO_HTTP_ANONYMOUS"),
    ({"teams": {"a": {}}, "endpoints": {"hub": {"enabled": True}}}, "VELO_HTTP_ANONYMOUS"),
    ({"node": {"hugePages": "1Gi"}}, "Select the hosts that have them"),
    ({"csi": {"enabled": True}, "priorityClass": False}, "node.priorityClassName"),
    ({"image": {"digest": DIGEST.removeprefix("sha256:")}}, "64 hexadecimal digits"),
]
# Changed values for the keys that do not accept an arbitrary one.
CHANGED = {
    ("content",): [{"name": "other", "source": "models/other"}],
    ("csi", "allow"): {"other": ["*"]},
    ("csi", "updateStrategy"): "OnDelete",
    ("env",): [{"name": "OTHER", "value": "other"}],
    ("node", "memory"): "1Gi",
    ("teams",): {"other": {}},
}


def manifests():
    """Yields every manifest with the name of its source."""
    with Chart.load(FOLDER) as chart:
        for name, values in VALUES.items():
            rendered = chart.render(values=values, name="velo", namespace="velo")
            texts = (text for template, text in rendered.items() if template.endswith(".yaml"))
            for document in yaml.safe_load_all("\n---\n".join(texts)):
                if document:
                    yield name, document
    for example in sorted(FOLDER.glob("examples/*.yaml")):
        for document in yaml.safe_load_all(example.read_text()):
            yield example.name, document


def outdated():
    """Finds images and charts whose version differs from the one in Cargo.toml."""
    root = FOLDER.parents[2]
    version = tomllib.loads((root / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    places = [FOLDER / "Chart.yaml", *FOLDER.glob("examples/*.yaml"), root / "docs/installation.md", *root.glob("docs/*/kubernetes*.md")]
    for place in places:
        for found in re.findall(r"\b(?:velo:|(?:appV|v)ersion: )(\d+\.\d+\.\d+)", place.read_text()):
            if found != version:
                yield f"{place.relative_to(root)} names the version {found}, and Cargo.toml {version}"


def leaves(values: dict[str, Any], prefix: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yields the path and the value of each key that has no keys below it."""
    for key, value in values.items():
        if isinstance(value, dict) and value:
            yield from leaves(value, (*prefix, key))
        else:
            yield (*prefix, key), value


def another(value: Any) -> Any:
    """Returns a different value of the same type."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value + 1
    return {str: "other", list: ["other"], dict: {"other": "other"}}[type(value)]


def render_with(chart: Chart, path: tuple[str, ...], value: Any) -> dict[str, str]:
    """Renders the manifests with one value set, and with the feature that it belongs to turned on."""
    values = {key: copy.deepcopy(part) for key, part in VALUES["everything on"].items() if key == path[0]}
    if path == ("etcd", "endpoints"):
        # The chart refuses fenced names without endpoints.
        del values["etcd"]["fenced"]
    if path == ("contentResource",):
        # Only teams use the resource.
        values["teams"] = {"a": {}}
    parent = values
    for key in path[:-1]:
        parent = parent.setdefault(key, {})
    parent[path[-1]] = value
    rendered = chart.render(values=values, name="velo", namespace="velo")
    return {template: text for template, text in rendered.items() if template.endswith(".yaml")}


def incompatible() -> Iterator[str]:
    """Finds released values that the chart ignores, and defaults that differ from the last release."""
    defaults = dict(leaves(yaml.safe_load((FOLDER / "values.yaml").read_text())))
    last = max(RELEASED, key=lambda version: [int(number) for number in version.split(".")])
    for path, value in leaves(RELEASED[last]):
        # A higher limit admits all that the lower one did.
        if defaults.get(path) != value and path != ("node", "resources", "limits", "memory"):
            yield f"the default of {'.'.join(path)} differs from that of {last}"
    released = {path: value for values in RELEASED.values() for path, value in leaves(values)}
    with Chart.load(FOLDER) as chart:
        for path, value in released.items():
            if render_with(chart, path, value) == render_with(chart, path, CHANGED.get(path, another(value))):
                yield f"the released value {'.'.join(path)} has no effect"


def misread() -> Iterator[str]:
    """Finds switches that differ as text, unknown keys and harmful values without a warning, and others with one."""
    defaults = dict(leaves(yaml.safe_load((FOLDER / "values.yaml").read_text())))
    with Chart.load(FOLDER) as chart:
        # The schema refuses text below `leaving`.
        for path in (path for path, value in defaults.items() if isinstance(value, bool) and path[0] != "leaving"):
            for value in (False, True):
                if render_with(chart, path, value) != render_with(chart, path, str(value).lower()):
                    yield f"{'.'.join(path)} differs if {value} is given as text"
        for path in [("nodeSelector",), ("node", "nodeselector"), ("image", "sha"), ("endpoints", "hub", "enable")]:
            if f'"{".".join(path)}" is unknown' not in render_with(chart, path, "a")["velo/templates/warnings.yaml"]:
                yield f"{'.'.join(path)} gets no warning"
        for values, remedy in HARMFUL:
            if remedy not in chart.render(values=values, name="velo", namespace="velo")["velo/templates/warnings.yaml"]:
                yield f"{values} gets no warning"
        for name, values in VALUES.items():
            if warning := chart.render(values=values, name="velo", namespace="velo")["velo/templates/warnings.yaml"].strip():
                yield f"{name}: {warning}"


def check_memory_tier(pod: dict[str, Any], tier_bytes: int, resources: dict[str, int]) -> None:
    """Checks that the tier has a volume, and that the memory of the container includes it."""
    container = pod["containers"][0]
    assert {"name": "VELO_STORE_MEMORY", "value": str(tier_bytes)} in container["env"]
    assert {"name": "memory-tier", "emptyDir": {"medium": "Memory", "sizeLimit": str(tier_bytes)}} in pod["volumes"]
    assert {kind: int(amounts["memory"]) - tier_bytes for kind, amounts in container["resources"].items() if amounts} == resources


def main():
    checked, failed = 0, 0
    for message in [*outdated(), *incompatible(), *misread()]:
        failed += 1
        print(message)
    for message in lint(FOLDER, strict=True)["messages"]:
        if message["severity"] > 1:
            failed += 1
            print(f"lint: {message}")
    for where, manifest in manifests():
        what = f"{manifest['kind']} {manifest['metadata']['name']} ({where})"
        if where in VALUES:
            assert ("namespace" in manifest["metadata"]) != bool(GLOBAL_KINDS.match(manifest["kind"])), what
            assert "helm.sh/hook" not in str(manifest["metadata"]), what
        if what == "DaemonSet velo (values of 0.14.0)":
            # Installations of 0.15.0 lack this Secret.
            source = {"secretKeyRef": {"name": "velo-join", "key": "token", "optional": True}}
            variables = manifest["spec"]["template"]["spec"]["containers"][0]["env"]
            assert {"name": "VELO_TOKEN", "valueFrom": source} in variables, what
        if what == "DaemonSet velo (with a device plugin)":
            container = manifest["spec"]["template"]["spec"]["containers"][0]
            assert container["resources"]["limits"]["vpc.amazonaws.com/efa"] == 4, what
            assert "privileged" not in container["securityContext"] and "infiniband" not in str(manifest), what
        if what == "DaemonSet velo (with a memory tier)":
            check_memory_tier(manifest["spec"]["template"]["spec"], 3 << 39, {"requests": 1 << 30, "limits": 256 << 30})
        if what == "DaemonSet velo (with a memory tier and no limit)":
            check_memory_tier(manifest["spec"]["template"]["spec"], 200 * 10**9, {"requests": 0})
        if where == "everything on" and (pod := manifest.get("spec", manifest).get("template")):
            assert pod["metadata"]["labels"]["cost-centre"] == "4711", what
            assert pod["metadata"]["annotations"]["sidecar.istio.io/inject"] == "false", what
            containers = pod["spec"]["containers"] + pod["spec"].get("initContainers", [])
            assert all(container["image"].endswith(f"@{DIGEST}") for container in containers), what
        if where == "without the resource":
            assert "k8s.velo" not in str(manifest) and "riorityClass" not in str(manifest), what
        elif manifest["kind"] in ("DaemonSet", "StatefulSet"):
            assert manifest["spec"]["template"]["spec"]["priorityClassName"], what
        if manifest["kind"] == "Content":
            jsonschema.validate(manifest, yaml.safe_load((FOLDER / "files/content.schema.yaml").read_text()))
            continue
        if manifest["kind"] == "PrometheusRule":
            assert manifest["spec"] == yaml.safe_load((FOLDER / "files/velo.rules.yml").read_text()), what
            continue
        if what.startswith("ConfigMap velo-dashboards"):
            assert manifest["data"] == {path.name: path.read_text() for path in FOLDER.glob("files/grafana/*.json")}, what
        if what.startswith("DaemonSet velo-csi"):
            assert "--set=log.format=json" in manifest["spec"]["template"]["spec"]["containers"][0]["args"], what
        if manifest["kind"] == "ServiceMonitor":
            assert manifest["spec"]["endpoints"] and manifest["spec"]["selector"], what
            continue
        # The chart leaves admission policies out before 1.30, and the preference for the same host before 1.34.
        is_recent = "AdmissionPolicy" in manifest["kind"] or what.startswith("Service velo-api")
        for version in KUBERNETES[1:] if is_recent else KUBERNETES:
            try:
                kubernetes_validate.validate(manifest, version, strict=True)
                checked += 1
            except kubernetes_validate.ValidationError as error:
                failed += 1
                print(f"{what}, Kubernetes {version}: {'.'.join(map(str, error.path))}: {error.message}")
    print(f"{checked} passed, {failed} failed")
    return 1 if failed or not checked else 0


if __name__ == "__main__":
    sys.exit(main())
