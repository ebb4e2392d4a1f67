// Displays /v1/overview. It is polled only while this view is visible, because every poll queries all nodes.
// The formatting and chart functions are those of page.js. rollouts.js draws the rollouts.
"use strict";

const POLL_MS = 2000;
const POLL_TIMEOUT_MS = 30000;
// After a longer gap between two polls, the history of the throughput is requested again.
const MAX_GAP_MS = 15000;
// Number of entries that a list shows until it is expanded.
const COLLAPSED = { problems: 5, rollouts: 6, policies: 4, repositories: 4, nodes: 10 };
// Share of a limit from which a link counts as saturated.
const SATURATED = 0.9;
const STATES = { unreachable: "no report", unsupported: "older release" };

let overview = null;
let throughput = [];
let polledAt = 0;
let sortKey = "state";
const expanded = new Set();
const collator = new Intl.Collator(undefined, { numeric: true });

const rate = (value) => (value ? `${bytes(value)}/s` : "–");
const total = (items, key) => items.reduce((all, item) => all + item[key], 0);
const quiet = (...inside) => make("p", { className: "quiet" }, ...inside);
const cell = (className, ...inside) => make("td", { className }, ...inside);
const title = ({ name, id }) => called({ what: name ?? id });
const nodeList = ({ count, names }) => names.join(", ") + (count > names.length ? ` and ${many(count - names.length, "other")}` : "");

// Replaces only the nodes that differ, so that selected text survives an update.
function patch(parent, children) {
  const old = [...parent.childNodes];
  children.forEach((child, index) => {
    const current = old[index];
    if (!current) parent.append(child);
    else if (current.isEqualNode(child)) return;
    else if (current.cloneNode().isEqualNode(child.cloneNode())) patch(current, [...child.childNodes]);
    else current.replaceWith(child);
  });
  old.slice(children.length).forEach((child) => child.remove());
}

function showList(list, entries, render) {
  const visible = expanded.has(list) ? entries : entries.slice(0, COLLAPSED[list]);
  patch(at(`cluster-${list}`), visible.map(render));
  const button = document.querySelector(`[data-list=${list}]`);
  button.hidden = entries.length <= COLLAPSED[list];
  say(button, expanded.has(list) ? "Show fewer" : `Show ${overview.truncated.includes(list) ? "the first" : "all"} ${entries.length}`);
}

// A section without entries is left out, because the tiles already say that there are none.
function showSection(list, render) {
  showList(list, overview[list], render);
  at(`cluster-${list}`).closest("section").hidden = !overview[list].length;
}

function showTile(value, text, note, noteText, isBad = false) {
  figure(at(value), text);
  say(at(note), noteText);
  at(note).classList.toggle("down", isBad);
}

function showTotals() {
  const { nodes, rollouts } = overview;
  const count = (state) => nodes.filter((node) => node.state === state).length;
  const silent = count("unreachable") + count("unsupported");
  const notes = [count("down") && `${count("down")} down`, silent && `${silent} without figures`].filter(Boolean);
  const zones = `in ${many(new Set(nodes.map(({ zone }) => zone)).size, "zone")}`;
  showTile("cluster-up", `${nodes.length - count("down")} of ${nodes.length}`, "cluster-down", notes.join(", ") || zones, count("down") > 0);

  const failing = rollouts.filter((rollout) => rollout.failed).length;
  const finished = rollouts.filter(isComplete).length;
  const outcome = failing ? `${failing} with failed nodes` : finished ? `${finished} finished` : "none finished in the last hour";
  showTile("cluster-running", `${rollouts.filter(isRunning).length} running`, "cluster-failing", outcome, failing > 0);

  const problems = (severity) => overview.problems.filter((problem) => problem.severity === severity).length;
  const errors = problems("error") + failing;
  showTile("cluster-errors", many(errors, "error"), "cluster-warnings", many(problems("warning"), "warning"));
  at("cluster-errors").classList.toggle("down", errors > 0);

  const stored = total(nodes, "store_used_bytes") + total(nodes, "store_reserved_bytes");
  showTile("cluster-store", bytes(stored), "cluster-free", `${bytes(total(nodes, "store_free_bytes"))} free`);

  const rates = throughput.at(-1)?.rates ?? {};
  const sources = Object.entries(rates).filter(([, value]) => value).map(([source, value]) => `${Math.round((100 * value) / sum(rates))} % ${sourceName(source)}`);
  showTile("cluster-rate", `${bytes(sum(rates))}/s`, "cluster-sources", sources.join(", ") || "no transfer");
}

function trafficCell(traffic, isLocal) {
  const { bytes_per_s: value, limit_bytes_per_s: limit, rtt_us: rtt } = traffic ?? {};
  const element = cell(`number${isLocal ? " local" : ""}`, rate(value));
  if (rtt) element.title = `round trip ${(rtt / 1000).toFixed(2)} ms`;
  if (limit) {
    const isSaturated = value >= SATURATED * limit;
    element.classList.toggle("saturated", isSaturated);
    element.append(make("progress", { max: limit, value, ariaLabel: "use of the limit" }), quiet(`${isSaturated ? "at " : ""}limit ${rate(limit)}`));
  }
  return element;
}

function showFlows() {
  const zones = [...new Set(overview.nodes.map(({ zone }) => zone))].sort(collator.compare);
  const since = overview.at_ms - minutes * 60000;
  at("throughput").hidden = !throughput.some((sample) => sample.at_ms >= since && sum(sample.rates));
  at("zone-traffic").hidden = zones.length < 2 || !overview.traffic.some((traffic) => traffic.bytes_per_s || traffic.limit_bytes_per_s);
  at("flows").hidden = at("throughput").hidden && at("zone-traffic").hidden;
  const pairs = new Map(overview.traffic.map((traffic) => [`${traffic.from}\n${traffic.to}`, traffic]));
  const head = make("tr", {}, make("th"), ...zones.map((zone) => make("th", { scope: "col", className: "number" }, `to ${zone}`)));
  const rows = zones.map((from) => make("tr", {},
    make("th", { scope: "row" }, `from ${from}`), ...zones.map((to) => trafficCell(pairs.get(`${from}\n${to}`), from === to))));
  patch(at("zones"), [head, ...rows]);
  at("flows").classList.toggle("stacked", zones.length > 4);
  chart(at("throughput"), throughput, (sample) => sample.rates);
}

function renderLag(name, state, details) {
  return make("div", { className: "transfer" }, make("span", { className: "what", title: name }, name),
    make("span", { className: "pace" }, state), make("span", { className: "quiet" }, ...words(details)));
}

function renderPolicy(policy) {
  const moving = policy.moving ? [`${policy.moving} in progress`] : [];
  return renderLag(title(policy), `${policy.present} of ${policy.desired} copies`, [...moving, ...policy.deficit].join("; "));
}

function renderRepository(lag) {
  return renderLag(lag.name, `${many(lag.behind_updates, "update")} for ${seconds(lag.behind_ms / 1000)}`, `on ${nodeList(lag.nodes)}`);
}

function renderProblem({ severity, text, nodes }) {
  const isUnanimous = nodes.count > 1 && nodes.count === overview.nodes.filter(({ state }) => state === "alive").length;
  return make("li", { className: severity }, make("b", {}, severity), ...words(text), quiet(`reported by ${isUnanimous ? "all nodes" : nodeList(nodes)}`));
}

function renderNode(node) {
  const size = (value) => (node.state === "alive" ? bytes(value) : "–");
  return make("tr", {}, make("td", { title: node.node }, node.name), cell(node.state, STATES[node.state] ?? node.state), cell("wide", node.zone),
    cell("wide", node.version), cell("number", rate(node.received)), cell("number", rate(node.sent)),
    cell("number wide", size(node.store_used_bytes)), cell("number wide", size(node.store_free_bytes)));
}

// Every order starts with the nodes that need attention: the failed, the busiest or the fullest.
function compareNodes(a, b) {
  const rank = ({ state }) => ["down", "unreachable", "unsupported", "alive"].indexOf(state);
  if (sortKey === "state") return rank(a) - rank(b);
  if (typeof a[sortKey] === "string") return collator.compare(a[sortKey], b[sortKey]);
  return rank(b) - rank(a) || (a[sortKey] - b[sortKey]) * (sortKey === "store_free_bytes" ? 1 : -1);
}

function showNodes() {
  const query = at("cluster-find").value.trim().toLowerCase();
  const matches = (node) => `${node.name} ${node.zone} ${STATES[node.state] ?? node.state} ${node.version}`.toLowerCase().includes(query) || node.node.startsWith(query);
  const nodes = overview.nodes.filter(matches).sort((a, b) => compareNodes(a, b) || collator.compare(a.name, b.name));
  showList("nodes", nodes, renderNode);
  if (!nodes.length) at("cluster-nodes").append(make("tr", {}, make("td", { colSpan: 8, className: "quiet" }, "No node matches.")));
  for (const button of document.querySelectorAll("[data-sort]")) button.ariaPressed = button.dataset.sort === sortKey;
}

function showCluster() {
  if (!overview) return;
  showTotals();
  showSection("rollouts", renderRollout);
  showSection("problems", renderProblem);
  showSection("policies", renderPolicy);
  showSection("repositories", renderRepository);
  at("lags").hidden = !overview.policies.length && !overview.repositories.length;
  showFlows();
  showNodes();
}

async function poll() {
  const needsHistory = Date.now() - polledAt > MAX_GAP_MS;
  const options = { headers: authorization(), cache: "no-store", signal: AbortSignal.timeout(POLL_TIMEOUT_MS) };
  const response = await fetch(`v1/overview?samples=${needsHistory ? KEPT_MS / POLL_MS : 1}`, options);
  if (!response.ok) throw new Error(`status ${response.status}`);
  overview = await response.json();
  polledAt = Date.now();
  const added = overview.throughput.map(([peers, cache, origin], age) => ({ at_ms: overview.at_ms - age * POLL_MS, rates: { peers, cache, origin } }));
  const retained = needsHistory ? [] : throughput.filter((sample) => sample.at_ms >= overview.at_ms - KEPT_MS);
  throughput = [...retained, ...added.reverse()];
}

async function pollWhileVisible() {
  for (;;) {
    const isWatched = !document.hidden && !at("cluster").hidden && at("link").dataset.state === "live";
    if (isWatched) {
      const failure = await poll().then(() => "", (error) => `The figures of the cluster cannot be updated: ${error.message}. Trying again…`);
      at("cluster-lost").hidden = !failure;
      say(at("cluster-lost"), failure);
      showCluster();
    }
    await new Promise((wake) => setTimeout(wake, isWatched ? POLL_MS : 200));
  }
}

function selectView(view) {
  sessionStorage.setItem("view", view);
  for (const button of at("views").children) {
    button.ariaPressed = button.dataset.view === view;
    at(button.dataset.view).hidden = button.dataset.view !== view;
  }
  at("span").hidden = view === "names";
  showMembers();
}

document.addEventListener("click", ({ target }) => {
  if (!target.matches("button")) return;
  const { view, list, sort } = target.dataset;
  if (target.matches(".open") && !opened.delete(target.value)) opened.add(target.value);
  if (view) selectView(view);
  if (list && !expanded.delete(list)) expanded.add(list);
  sortKey = sort ?? sortKey;
  showCluster();
});
at("cluster-find").addEventListener("input", showCluster);
addEventListener("resize", showCluster);
selectView(sessionStorage.getItem("view") ?? "cluster");
pollWhileVisible();
