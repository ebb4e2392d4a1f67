#!/usr/bin/env python3
"""Renders the Helm chart with Helm's own library and checks every manifest against the schemas of Kubernetes.

    pip install -r deploy/check-requirements.txt
    python3 deploy/check.py

Each set of values below is one way that people install it. The ServiceMonitor has a schema only where its operator is
installed, so that of it only the form is checked.
"""

import pathlib
import re
import sys
import tomllib

import kubernetes_validate
import yaml
from helm_python import Chart
from helm_python.chart import lint

FOLDER = pathlib.Path(__file__).parent / "helm/velo"
KUBERNETES = ["1.29", "1.34"]
VALUES = {
    "as it is": {},
    "everything on": {
        "node": {
            "hugePages": "1Gi",
            "rdma": True,
            "tolerations": [{"operator": "Exists"}],
            "nodeSelector": {"pool": "gpu"},
            "disks": ["/mnt/nvme0", "/mnt/nvme1"],
        },
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "networkPolicy": {"metricsFrom": [{"namespaceSelector": {}}]},
        "config": '[log]\nformat = "json"\n',
        "content": [{"name": "llama", "source": "hf://org/model", "nodeSelector": {"pool": "gpu"}}],
        "endpoints": {name: {"enabled": True} for name in ["hub", "s3", "git", "packages"]},
        "oci": {"enabled": True},
        "ipv6": True,
        "token": {"namespaces": ["team"]},
        "env": [{"name": "AWS_REGION", "value": "eu-west-1"}],
        "envFrom": [{"secretRef": {"name": "credentials"}}],
        "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/ca"}],
        "imagePullSecrets": [{"name": "registry"}],
        "csi": {"enabled": True, "urls": True, "allow": {"team": ["models/*"]}, "resources": {"limits": {"memory": "1Gi"}}},
    },
    "without the host's network": {"node": {"hostNetwork": False}, "networkPolicy": {"enabled": False}},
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
    places = [FOLDER / "Chart.yaml", *FOLDER.glob("examples/*.yaml"), root / "docs/installation.md", root / "docs/kubernetes.md"]
    for place in places:
        for found in re.findall(r"\b(?:velo:|(?:appV|v)ersion: )(\d+\.\d+\.\d+)", place.read_text()):
            if found != version:
                yield f"{place.relative_to(root)} names the version {found}, and Cargo.toml {version}"


def main():
    checked, failed = 0, 0
    for message in outdated():
        failed += 1
        print(message)
    for message in lint(FOLDER, strict=True)["messages"]:
        if message["severity"] > 1:
            failed += 1
            print(f"lint: {message}")
    for where, manifest in manifests():
        what = f"{manifest['kind']} {manifest['metadata']['name']} ({where})"
        if manifest["metadata"]["name"] == "velo-csi":
            assert "--set=log.format=json" in manifest["spec"]["template"]["spec"]["containers"][0]["args"], what
        if manifest["kind"] == "ServiceMonitor":
            assert manifest["spec"]["endpoints"] and manifest["spec"]["selector"], what
            continue
        # The chart leaves admission policies out before 1.30.
        for version in KUBERNETES[1:] if "AdmissionPolicy" in manifest["kind"] else KUBERNETES:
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
