# shellcheck shell=bash
# Nodes on loopback for the scripts that run in a guest or under emulation. The caller sets $velo and $work.

declare -gA node_pid=() node_program=()
fail() { echo "FAILED: $*" >&2; tail -n 15 "$work"/*.log >&2; exit 1; }
step() { echo "--- $SECONDS s: $*"; }
wait_until() {
  local deadline=$((SECONDS + 180))
  until "$@"; do
    [ $SECONDS -lt $deadline ] || fail "timed out: $*"
    sleep 1
  done
}

on() { "${node_program[$1]:-$velo}" --config "$work/$1.toml" --data-dir "$work/$1" "${@:2}"; }
is_up() { on "$1" status > /dev/null 2>&1; }
says() { on "$1" status | grep -F -- "$2" > /dev/null; } # node, text

# Starts a node. The node a creates the cluster, and the others join it.
start() { # name, setting…
  local port=$((20000 + 10 * ${#node_pid[@]})) arguments=(--init)
  [ "$1" = a ] || arguments=(--join 127.0.0.1:20000 --token "$(on a cluster token 2> /dev/null)")
  # An emulated machine can pause for seconds, which must not count as a stalled path.
  printf '%s\n' "node.name = '$1'" "net.listen = ['127.0.0.1:$port']" "gossip.listen = '127.0.0.1:$port'" \
    "fabric.udp.listen = '127.0.0.1:0'" "http.listen = '127.0.0.1:$((port + 1))'" 'net.stall_timeout_ms = 8000' "${@:2}" > "$work/$1.toml"
  launch "$1" "${arguments[@]}"
}
launch() { # name, argument of `velo up`…
  "${node_program[$1]:-$velo}" --config "$work/$1.toml" --data-dir "$work/$1" up "${@:2}" >> "$work/$1.log" 2>&1 &
  node_pid[$1]=$!
  wait_until is_up "$1"
}
stop() { kill "${node_pid[$1]}" && wait "${node_pid[$1]}"; }
stop_all() {
  kill "${node_pid[@]}" 2> /dev/null || true
  wait
  node_pid=()
}

counter() { on "$1" status --counters | awk -v name="$2" '$2 == name { value = $1 } END { print value + 0 }'; } # node, name
received() { counter "$1" "fabric_received_bytes_total{fabric=\"$2\"}"; } # node, fabric

# Prints the id of the file $work/source, which it fills with new random bytes and puts on a node.
put_random() { # node, size
  rm -f "$work/source"
  head -c "$2" /dev/urandom > "$work/source"
  on "$1" put "$work/source" 2> /dev/null | grep -o -m1 'blob:[0-9a-f]*'
}
fetch() { # node, id
  rm -f "$work/copy"
  on "$1" get --quiet "$2" "$work/copy" > /dev/null && cmp "$work/source" "$work/copy"
}
transfer() { fetch "$2" "$(put_random "$1" "$3")" || fail "the transfer from $1 to $2"; } # from, to, size
