// Displays /v1/overview. It is polled only while this view is visible, because every poll queries all nodes.
// The formatting and chart functions are those of page.js.
"use strict";

const POLL_MS = 2000;
const POLL_TIMEOUT_MS = 30000;
// After a longer gap between two polls, the history of the throughput is requested again.
const MAX_GAP_MS = 15000;
// Number of entries that a list shows until it is expanded.
const COLLAPSED = { problems: 5, rollouts: 4, policies: 4, repositories: 4, nodes: 10 };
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

function showList(list, entries, render, ...placeholder) {
  const visible = expanded.has(list) ? entries : entries.slice(0, COLLAPSED[list]);
  patch(at(`cluster-${list}`), entries.length ? visible.map(render) : placeholder);
  const button = document.querySelector(`[data-list=${list}]`);
  button.hidden = entries.length <= COLLAPSED[list];
  say(button, expanded.has(list) ? "Show fewer" : `Show ${overview.truncated.includes(list) ? "the first" : "all"} ${entries.length}`);
}

function showTotals() {
  const { nodes } = overview;
  const count = (state) => nodes.filter((node) => node.state === state).length;
  const silent = count("unreachable") + count("unsupported");
  figure(at("cluster-up"), `${nodes.length - count("down")} of ${nodes.length}`);
  const notes = [count("down") && `${count("down")} down`, silent && `${silent} without figures`].filter(Boolean);
  say(at("cluster-down"), notes.join(", ") || `in ${many(new Set(nodes.map(({ zone }) => zone)).size, "zone")}`);
  at("cluster-down").classList.toggle("down", count("down") > 0);
  const running = overview.rollouts.filter((rollout) => rollout.complete + rollout.failed < rollout.nodes).length;
  const failing = overview.rollouts.filter((rollout) => rollout.failed).length;
  figure(at("cluster-running"), `${running} running`);
  say(at("cluster-failing"), failing ? `${failing} with failed nodes` : "no failures");
  at("cluster-failing").classList.toggle("down", failing > 0);
  const problems = (severity) => overview.problems.filter((problem) => problem.severity === severity).length;
  figure(at("cluster-errors"), many(problems("error"), "error"));
  at("cluster-errors").classList.toggle("down", problems("error") > 0);
  say(at("cluster-warnings"), many(problems("warning"), "warning"));
  figure(at("cluster-store"), bytes(total(nodes, "store_used_bytes")));
  say(at("cluster-free"), `${bytes(total(nodes, "store_free_bytes"))} free`);
  figure(at("cluster-rate"), `${bytes(total(nodes, "received"))}/s`);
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

function showZones() {
  const zones = [...new Set(overview.nodes.map(({ zone }) => zone))].sort(collator.compare);
  const pairs = new Map(overview.traffic.map((traffic) => [`${traffic.from}\n${traffic.to}`, traffic]));
  const head = make("tr", {}, make("th"), ...zones.map((zone) => make("th", { scope: "col", className: "number" }, `to ${zone}`)));
  const rows = zones.map((from) => make("tr", {},
    make("th", { scope: "row" }, `from ${from}`), ...zones.map((to) => trafficCell(pairs.get(`${from}\n${to}`), from === to))));
  patch(at("zones"), [head, ...rows]);
  at("flows").classList.toggle("stacked", zones.length > 4);
}

function renderStraggler(node) {
  return make("tr", {}, cell("", node.name), cell("wide", node.zone), cell("number", `${Math.floor(node.done_permille / 10)} %`),
    cell("number wide", rate(node.bytes_per_s)), cell(node.failed ? "reason down" : "reason", ...words(node.reason)));
}

// The letters of a timeline, each with its colour and its legend.
const MARKS = {
  p: ["xdp", "from peers"], o: ["udp", "from the origin"], s: ["udp", "origin's speed"], t: ["origin", "origin throttles"],
  n: ["rdma", "network link"], x: ["bad", "packet loss"], l: ["cache", "rate limit"], q: ["warn", "CPU quota"],
  c: ["good", "processors"], m: ["text", "memory"], d: ["dpdk", "disk"], f: ["bad", "full store"], "?": ["tcp", "unknown"],
};
// The slowest nodes have a row with their name. All others share one area.
const NAMED_ROWS = 8;

// Draws a bar for each timeline, with one path for each letter.
function bars(timelines, startMs, spanMs) {
  const paths = {};
  timelines.forEach(({ age_ms: age, elapsed_ms: elapsed, marks }, row) => {
    const step = Math.max(4, (1000 * elapsed) / spanMs) / marks.length;
    for (const { 0: run, 1: letter, index } of marks.matchAll(/(.)\1*/g)) {
      const left = (1000 * (startMs - age)) / spanMs + index * step;
      const width = (run.length * step).toFixed(1);
      paths[letter] = `${paths[letter] ?? ""}M${left.toFixed(1)} ${row}h${width}v1h-${width}z`;
    }
  });
  const height = Math.min(120, 10 + 2 * timelines.length);
  const picture = svg("svg", { viewBox: `0 0 1004 ${timelines.length}`, preserveAspectRatio: "none" });
  picture.style.height = `${height}px`;
  picture.append(...Object.entries(paths).map(([letter, d]) => svg("path", { d, fill: `var(--${(MARKS[letter] ?? MARKS["?"])[0]})` })));
  return picture;
}

function renderTimelines({ timelines = [], nodes }) {
  if (timelines.length < Math.min(2, nodes)) return make("div", { hidden: true });
  const startMs = Math.max(...timelines.map(({ age_ms: age }) => age));
  const spanMs = Math.max(1, ...timelines.map(({ age_ms: age, elapsed_ms: elapsed }) => startMs - age + elapsed));
  const row = (label, group) => [make("span", { title: label }, label), bars(group, startMs, spanMs),
    make("span", {}, `${group.length > 1 && group[0].done_permille < 1000 ? "≥ " : ""}${Math.floor(group[0].done_permille / 10)} %`)];
  const rest = timelines.slice(NAMED_ROWS);
  const legend = Object.entries(MARKS).filter(([letter]) => timelines.some(({ marks }) => marks.includes(letter)))
    .map(([marks, [, label]]) => make("span", {}, bars([{ age_ms: 0, elapsed_ms: 1, marks }], 0, 1), label));
  return make("div", { className: "timelines", role: "img", ariaLabel: "The transfer on each node over time, the slowest first" },
    ...timelines.slice(0, NAMED_ROWS).flatMap((timeline) => row(timeline.node, [timeline])),
    ...(rest.length ? row(many(rest.length, "other"), rest) : []),
    make("p", {}, ...legend, make("span", {}, `${seconds(spanMs / 1000)} in all`)));
}

function renderRollout(rollout) {
  const isComplete = rollout.complete === rollout.nodes;
  const percent = Math.floor(rollout.done_permille / rollout.nodes / 10);
  const state = [
    `${rollout.complete} of ${many(rollout.nodes, "node")} done`,
    rollout.failed && `${rollout.failed} failed`,
    !isComplete && `${percent} %`,
    rollout.bytes_per_s && rate(rollout.bytes_per_s),
    rollout.left_s && `${seconds(rollout.left_s)} left`,
    rollout.idle_s && (isComplete ? `${seconds(rollout.idle_s)} ago` : `idle for ${seconds(rollout.idle_s)}`),
  ];
  const saved = ["peers", "deltas", "coding"].map((cause) => [cause, rollout[`saved_by_${cause}_bytes`]]).filter(([, value]) => value);
  const facts = [
    rollout.followed && "followed by a policy",
    rollout.size_bytes && `${bytes(rollout.size_bytes)} each`,
    rollout.received_bytes && `${bytes(rollout.received_bytes)} received`,
    saved.length && `saved ${saved.map(([cause, value]) => `${bytes(value)} by ${cause}`).join(", ")}`,
  ];
  return make("div", { className: `transfer${isComplete ? " complete" : ""}` },
    make("span", { className: "what", title: rollout.id }, title(rollout)),
    make("span", { className: "pace" }, state.filter(Boolean).join(" · ")),
    make("progress", { max: 100, value: percent, hidden: isComplete, ariaLabel: title(rollout) }),
    make("span", { className: "quiet" }, facts.filter(Boolean).join(" · ")),
    make("p", { className: "summary", hidden: !rollout.summary }, ...words(rollout.summary ?? "")),
    renderTimelines(rollout),
    make("table", { className: "slowest", hidden: isComplete }, make("caption", {}, "Slowest nodes"), ...rollout.slowest.map(renderStraggler)));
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
  showList("nodes", nodes, renderNode, make("tr", {}, make("td", { colSpan: 8, className: "quiet" }, "No node matches.")));
  for (const button of document.querySelectorAll("[data-sort]")) button.ariaPressed = button.dataset.sort === sortKey;
}

function showCluster() {
  if (!overview) return;
  showTotals();
  showZones();
  chart(at("throughput"), throughput, (sample) => sample.rates);
  showList("problems", overview.problems, renderProblem, make("li", { className: "well" }, "No node reports a problem."));
  showList("rollouts", overview.rollouts, renderRollout, quiet(...words("None in the last hour. `velo warm NAME --nodes all` starts one.")));
  showList("policies", overview.policies, renderPolicy, quiet("No policy lacks copies."));
  showList("repositories", overview.repositories, renderRepository, quiet("No replica lacks updates."));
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
  if (view) selectView(view);
  if (list && !expanded.delete(list)) expanded.add(list);
  sortKey = sort ?? sortKey;
  showCluster();
});
at("cluster-find").addEventListener("input", showCluster);
addEventListener("resize", showCluster);
selectView(sessionStorage.getItem("view") ?? "cluster");
pollWhileVisible();
