# shellcheck shell=bash
# Functions for the steps of tests/kubernetes/run: access to the cluster, models, and pods that read them.

cluster() { "$repository/tests/kubernetes/cluster" "$@"; }
# With $team, it acts as a user who has the role `edit` in that namespace.
kubectl() { cluster run kubectl ${team:+-n "$team" --as "$team"} "$@"; }
helm() { cluster run helm "$@"; }
say() { echo "--- $SECONDS s: $*"; }

eventually() {
  local deadline=$((SECONDS + ${KB_TIMEOUT:-300}))
  until "$@" > "$work/output" 2>&1; do
    ((SECONDS < deadline)) || fail "$*: $(tail -20 "$work/output")"
    sleep 2
  done
}
# Succeeds if a line of the command's output matches, whatever its exit status.
prints() { # pattern, command…
  local output
  output=$("${@:2}" 2>&1) || true
  grep -qE -- "$1" <<< "$output" || { echo "no '$1' in: $output" >&2; return 1; }
}
not() { ! "$@"; }
field() { kubectl get "$1" -o "jsonpath={$2}" "${@:3}"; }

# Starts a server beside the control plane. Sets $server to its process.
serve() {
  nsenter --net="/run/netns/$KB_NAME-ctl" "$@" >> "$work/servers.log" 2>&1 &
  server=$!
}

pod_on() { kubectl -n velo get pod -l "app.kubernetes.io/component=${2:-node}" --field-selector "spec.nodeName=n$1" -o name; }
in_node() { kubectl -n velo exec -i "$(pod_on "$1")" -c velo -- "${@:2}"; }
velo() { in_node "$1" velo "${@:2}" < /dev/null; }
authority() { kubectl -n velo exec velo-authority-0 -c velo -- velo "$@"; }
is_one_cluster() { [ "$({ authority peers; velo 1 peers; velo 2 peers; } | grep -cE '^(n[12]|velo-auth).* alive')" = 9 ]; }
upgrade() { helm upgrade velo deploy/helm/velo -n velo -f velo.yaml --hide-notes --wait --timeout "${KB_TIMEOUT:-300}s" "$@"; }
state_on() { field "node/n$1" ".metadata.labels.content\\.velo/$2"; echo; }

# Writes a model with checksums. Its shards are too large for packs.
model() { # folder, number of shards
  mkdir -p "$1"
  head -c $(($2 * 140))K /dev/urandom | split -d -a 3 -b 140K - "$1/$1-"
  echo "$1" > "$1/version"
  (cd "$1" && sha256sum "$1"-* > sums && echo private > private && chmod 600 private)
}
publish() { # version, number of shards
  model "$@"
  tar -c "$1" | in_node 1 sh -ec "cd /tmp; tar -x; velo -q put $1 --name models/llama-3:prod; rm -r $1"
}

# Pushes the image app:TAG, whose layer no host has.
push_image() { # registry, tag
  local url=http://$1/v2/app type=application/vnd.oci.image file location
  digest() { echo "sha256:$(sha256sum < "$1" | cut -c-64)"; }
  descriptor() { echo "{\"mediaType\": \"$type.$2\", \"digest\": \"$(digest "$1")\", \"size\": $(stat -c %s "$1")}"; }
  install -D -t app/bin "$KB_DIR/deb/bin/busybox"
  ln -sf busybox app/bin/sh
  head -c 1M /dev/urandom > app/random
  tar -C app -cf layer .
  echo "{\"architecture\": \"$(dpkg --print-architecture)\", \"os\": \"linux\", \"config\": {\"Env\": [\"PATH=/bin\"]},
    \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [\"$(digest layer)\"]}}" > config
  for file in layer config; do
    location=$(cluster run curl -fsS -X POST -w '%header{location}' "$url/blobs/uploads/")
    cluster run curl -fsS -T $file "$location&digest=$(digest $file)"
  done
  cluster run curl -fsS -X PUT -H "Content-Type: $type.manifest.v1+json" "$url/manifests/$2" -d "{\"schemaVersion\": 2,
    \"mediaType\": \"$type.manifest.v1+json\", \"config\": $(descriptor config config.v1+json), \"layers\": [$(descriptor layer layer.v1.tar)]}"
}

# Starts a pod under the `restricted` profile, with a volume at /model. $placement replaces the host.
start_pod() { # name, host, volume, script, further fields of the container
  kubectl create -f - << END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  ${placement:-nodeName: n$2}
  serviceAccountName: ${account:-default}
  terminationGracePeriodSeconds: 1
  securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000, seccompProfile: {type: RuntimeDefault}}
  volumes: [{name: model, $3}]
  containers:
    - name: main
      image: ${image:-busybox:1.37}
      command: [sh, -ec, '${4:-sleep 9999}']
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: model, mountPath: /model}]
      ${5:-}
END
}
volume() { echo "csi: {driver: csi.velo, readOnly: true, volumeAttributes: {content: '$1', lazy: 'true'${2:-}}}"; }
example() { sed "s|image: velo:|image: registry.example/velo:|; s|^spec:|&\n  nodeName: n2\n  terminationGracePeriodSeconds: 5|" "deploy/helm/velo/examples/$1.yaml"; }
has_model() { prints "^$2\$" kubectl exec "$1" -- sh -ec 'cd /model; sha256sum -cs sums; cat version'; } # pod, version
ready() { kubectl wait --for condition=Ready --timeout "${KB_TIMEOUT:-300}s" pod "$@"; }

# Starts a pod that exits at its first error. Each round needs the mount's process, and a new shard from the other host.
start_reader() { # further attributes, or another volume
  start_pod reader 2 "${2:-$(volume models/llama-3:prod "${1:-}")}" \
    'cd /model; while :; do stat -f . > /dev/null; while read -r sum; do stat -f . > /dev/null; echo "$sum" | sha256sum -c; sleep 1; done < sums; done'
  ready reader
}
has_read_more_than() { [ "$(kubectl logs reader | grep -c OK)" -gt "$1" ]; }
reader_is_unharmed() { # version
  eventually has_read_more_than 0
  eventually has_read_more_than $(($(kubectl logs reader | wc -l) + 1))
  prints '^0$' field pod/reader '.status.containerStatuses[0].restartCount'
  prints "^$1\$" kubectl exec reader -- cat /model/version
}

diagnose() {
  local team=
  kubectl get content -A
  kubectl get pods -A -o wide
  kubectl get events -A --field-selector type=Warning --sort-by .lastTimestamp | tail -12
  kubectl -n velo logs -l app.kubernetes.io/name=velo --all-containers --prefix --ignore-errors --tail 8
}
