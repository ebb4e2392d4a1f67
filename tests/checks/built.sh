# shellcheck shell=bash
# The build, and the checks that run its programs outside cargo-nextest.

build() {
  local nextest
  cargo build --quiet $(workspace) --all-targets || return
  [[ " $VELO_CHECKS " =~ \ (unit|dpdk|rdma|libfabric|system)\  ]] || return 0
  # With these two lists nextest does not call cargo, whose lock the lints will hold.
  nextest=$(tests/tools/program cargo-nextest) &&
    cargo metadata --quiet --format-version=1 --no-deps > "$results/crates.json" &&
    "$nextest" nextest list --cargo-quiet $(workspace) --list-type=binaries-only --message-format=json \
      > "$results/programs.json"
}

doctests() { cargo test --quiet $(workspace) --doc --no-fail-fast | grep -vE '^$|^running|ok\. 0 passed'; }

test_program() { # id in nextest
  grep -o "\"$1\":{[^}]*" "$results/programs.json" | sed 's/.*"binary-path":"\([^"]*\)".*/\1/'
}

rdma() {
  if ! has_rdma; then skip "RDMA: libibverbs-dev, librdmacm-dev or libclang-dev is missing"; return 0; fi
  if [ -n "${VELO_WITHOUT_GUEST:-}" ]; then skip "RDMA: with fewer than eight cores, the guest runs in the full run"; return 0; fi
  local device transfers
  device=$(test_program velo-fabric-rdma::device) && transfers=$(test_program velo-tests::transfers) || return
  # Soft-RoCE stands in for a device. One guest runs everything that needs one, because booting takes long.
  tests/guest/rdma --memory 3G --timeout 1800 -- env ${VELO_FULL:+VELO_FULL=1} bash -c '
    status=0
    "$1" --test-threads=1 || status=1
    "$2" --test-threads=1 rdma || status=1
    exit $status' tests "$device" "$transfers" || [ $? = 77 ]
}

libfabric() {
  if ! has_rdma || ! has_libfabric; then skip "libfabric: libfabric-dev or the packages for RDMA are missing"; return 0; fi
  local provider
  for provider in tcp shm; do
    VELO_RDMA_REQUIRED=1 VELO_LIBFABRIC=$provider "$(test_program velo-fabric-rdma::device)" || return
  done
}

python_client() {
  local home torch status requirements=control/python/tests/requirements
  home=$(tests/tools/python "client${VELO_FULL:+-full}" -r $requirements.txt ${VELO_FULL:+-r $requirements-full.txt}) ||
    { skip "the Python package: the packages of $requirements.txt cannot be installed"; return 0; }
  export PATH=$home/bin:$PATH RUFF_NO_CACHE=true
  ruff check --quiet --config control/python/pyproject.toml --ignore D benches/src control/commands/env/src tests/clouds &&
    ruff check --quiet --config control/python/pyproject.toml --ignore D,ANN tests/openapi tests/causes tests/kubernetes &&
    ruff format --quiet --check --config control/python/pyproject.toml benches/src control/commands/env/src tests/openapi tests/causes tests/kubernetes tests/clouds &&
    mypy --no-error-summary --strict --ignore-missing-imports --cache-dir "$home/mypy-scripts" \
      benches/src/fabrics/engines.py benches/src/memory/weights.py benches/src/engine/*.py control/commands/env/src/python/extract.py \
      tests/clouds/*.py || return
  cd control/python && ruff check --quiet . && ruff format --quiet --check . &&
    mypy --no-error-summary --cache-dir "$home/mypy-package" || return
  export PYTHONPATH=. VELO_EXECUTABLE=$target/debug/velo
  local pytest=(-m pytest --quiet -rfEs -p no:cacheprovider)
  timeout --kill-after=10 1500 python "${pytest[@]}" -m 'not torch' --ignore tests/test_torch.py | tee "$results/pytest"
  status=$?
  if torch=$("$repository/tests/tools/torch"); then
    timeout --kill-after=10 900 "$torch/bin/python" "${pytest[@]}" -m torch | tee -a "$results/pytest" || status=1
  else
    skip "the Python package with torch: micromamba is missing, or could not install pytorch-cpu"
  fi
  sed -n 's/^SKIPPED \[[0-9]*\] \([^:]*\)[0-9:]*/SKIP: Python, \1:/p' "$results/pytest" >> "$VELO_SKIPS"
  return $status
}

power() {
  local images=120
  [ -z "${VELO_FULL:-}" ] || images=10000
  VELO_BUILT=1 VELO_EXECUTABLE=$target/debug/velo tests/guest/power-loss "${VELO_IMAGES:-$images}"
}

checker() {
  local seeds=(
    301399     # A leaving node has the last copy of a publication, whose objects are deleted later.
    83758438   # A conflict keeps an upload that was deleted.
    83758422   # A conflict makes a version a root again after it was freed.
    83758203   # Purged content is put again, and ten versions follow before the next purge.
    83758240   # The side of a partition that loses has marked the winner's versions as diverged.
    107156862  # Only the origin has the table of a purged directory.
    107156907  # A rule keeps a publication whose table is lost.
    107157935  # A higher rule brings back an image that is cached as a delta.
    107157957  # A name cannot be published, so its version keeps a replaced object.
    470241715  # An image that is stored as deltas is put while its team is above its quota.
    1000893116 # A lost node keeps the collector of uploads from releasing anything.
    657708546  # The backup has diverged versions of a purged name.
    3596825557 # A purge waits for a lost node while another one leaves.
    3897967106 # All nodes change their identity in gossip at once.
    3897966460 # A team above its quota restores the loser of a conflict.
    2412520197 # A node with a copy of an upload leaves strictly while another one is down.
    659773121  # A cut-off node has written the content of a purged version too.
    534379739  # A put with --ack follows a write of the same content that found no source.
    534379926  # A policy follows a restored name with more than ten versions.
    3406786033 # A write fails while a purge of its name waits, and its content gets a policy.
    3406785699 # A team puts purged content again, and a rule releases it.
    3835072290 # A rule changes while the origin is unmounted, and the cluster is lost soon after.
    2300992905 # A node returns from an archive after its clock was ahead, and meets a restarted one.
    2300993674 # A lost short-lived node had the only table of a name, and the backup is pruned.
    2300994164 # The response of a node that has made a copy for a write is lost.
    2961466417 # A small upload and its pack move from a leaving node, and the object's own file is released.
    3256534198 # A restored image builds on one that is no version, and is purged.
    1581233354 # A small upload is pinned in one pack, and the store finds it in another.
    1581233462 # A lost table delays the collector of uploads until the repeated job runs.
  )
  "$target/debug/velo-checker" simulated --seeds 0..20 --jobs "$(nproc)" || return
  printf '%s\n' "${seeds[@]}" | xargs -n 1 -P "$(nproc)" "$target/debug/velo-checker" simulated --seed
}

openapi() { tests/openapi/run "$target/debug/velo"; }

# The slow cases belong to the check cloud-seeds.
clouds() { env -u VELO_FULL tests/clouds/run "$target/debug/velo"; }

readme() { tests/readme "$target/debug/velo"; }
