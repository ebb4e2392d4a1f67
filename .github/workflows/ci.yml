name: CI

on:
  push:
    branches: [main]
    tags: ['*']
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The tests create namespaces and mounts, and need a /tmp that is not an overlay.
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update
          apt-get install --yes python3-venv
      - run: tests/run
        env:
          CARGO_INCREMENTAL: 0
          CARGO_PROFILE_DEV_DEBUG: 0
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/checks

  package:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The packages must depend on the libraries of Debian 12, the base of Velo's image.
      image: rust:1.100-bookworm
      options: --privileged --init --volume /var/lib/containers --volume /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the tools
        run: |
          rustup target add x86_64-unknown-linux-musl
          apt-get update
          apt-get install --yes dpkg-dev musl-tools podman python3-venv \
            libclang-dev libdpdk-dev libfabric-dev libibverbs-dev librdmacm-dev
          micromamba create --quiet --yes --prefix /opt/helm -c conda-forge kubernetes-helm=4.2
          python3 -m venv /opt/python
          /opt/python/bin/pip install -r deploy/package-requirements.txt
          printf '%s\n' /opt/helm/bin /opt/python/bin >> "$GITHUB_PATH"
      - run: deploy/package all
        env:
          # This way of building needs no cgroups.
          BUILDAH_ISOLATION: chroot
      - run: tests/release-files
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/package/release
          if-no-files-found: error
          compression-level: 0
