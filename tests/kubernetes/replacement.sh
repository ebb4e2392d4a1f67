# shellcheck shell=bash
# Functions for the step `replacement`: hosts that go away, and a client that keeps in written/ what Velo has acknowledged.

drain() { kubectl drain "n$1" --ignore-daemonsets --delete-emptydir-data --timeout "${KB_TIMEOUT:-300}s" "${@:2}"; }

# Succeeds if the host has exactly one guard, which runs for its present node.
is_guarded() { # host, argument of the guard
  local identity
  identity=$(velo "$1" --json status | python3 -c 'import json, sys; print(json.load(sys.stdin)["status"]["node"][:32])') || return
  prints "^Running $identity .*${2:-}" field "$(pod_on "$1" guard)" \
    '.metadata.deletionTimestamp}{.status.phase} {.metadata.labels.identity\.velo/node} {.spec.containers[0].args' -n velo
}

# Cuts the power, and wipes the data of Velo and kubelet. The authority's volume stays, as a network disk does.
remove_host() {
  # The node has finished leaving, so these writes must be elsewhere when they return.
  put_on "$1" "late-$1"
  upload_to "$1" "late-$1"
  cluster stop "$1"
  rm -r "$KB_DIR/state/n$1"/var/lib/{velo,kubelet}
  kubectl delete node "n$1"
  kubectl delete pod -A --field-selector "spec.nodeName=n$1" --force
}

bucket() { # host, key, argument of curl…
  local address=10.77.0.1$1
  [ -z "${KB_IPV6:-}" ] || address="[fd77::1$1]"
  cluster run curl -fsS -m 30 --connect-timeout 1 --aws-sigv4 aws:amz:us-east-1:s3 -u writer-key:writer-key \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "http://$address:7445/velo/results%3A1/$2" "${@:3}"
}

upload_to() { # host, key
  head -c $((RANDOM * 8 + 1)) /dev/urandom > "$2.object"
  bucket "$1" "$2" -T "$2.object" && mv "$2.object" written
}

put_on() { # host, name, option…
  local file=$2.new version
  head -c 150K /dev/urandom > "$file"
  version=$(cluster run timeout 60 kubectl -n velo exec -i "$(pod_on "$1")" -c velo -- \
    sh -ec "cat > /tmp/$file; velo --json put /tmp/$file --name $2 ${*:3}" < "$file" | grep -oP '"version": *\K\d+') &&
    mv "$file" "written/$2@$version"
}

keep_writing() {
  local round=0 host
  until [ -e stop-writing ]; do
    round=$((round + 1))
    for host in 1 2 3; do upload_to $host "$round-$host" || true; done
    put_on $((round % 3 + 1)) checkpoint || true
    sleep 2
  done
}

read_back() {
  local file host objects=(written/*.object) versions=(written/*@*)
  say "reading ${#objects[@]} objects and ${#versions[@]} versions"
  ((${#objects[@]} > 10 && ${#versions[@]} > 10))
  for host in 1 2; do velo $host prune --all; done
  for file in "${objects[@]}"; do bucket 1 "$(basename "$file" .object)" | cmp - "$file"; done
  (cd written && sha256sum -- *@*) | in_node 2 sh -ec 'cd "$(mktemp -d)"; cat > sums
    for name in $(cut -c67- sums); do velo -q get "$name" "./$name" > /dev/null; done; sha256sum --quiet -c sums'
}
