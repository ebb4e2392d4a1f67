// Draws the rollouts of /v1/overview. The node serves this file as the start of cluster.js, whose helpers it uses.
"use strict";

// The letters of a timeline, each with its colour and its legend. Limits in the same place share a colour.
const MARKS = {
  p: ["peers", "from peers"], o: ["origin", "from a server or bucket"], "?": ["idle", "no data"],
  s: ["limit-server", "limit: the bucket's speed"], t: ["limit-server", "limit: the bucket throttles"],
  n: ["limit-network", "limit: network link"], x: ["limit-network", "limit: packet loss"],
  l: ["limit-setting", "limit: a configured rate"], q: ["limit-setting", "limit: CPU quota"],
  c: ["limit-host", "limit: processors"], m: ["limit-host", "limit: memory"], d: ["limit-host", "limit: disk"],
  f: ["bad", "full store"],
};
// The slowest nodes have a row with their name. All others share one area.
const NAMED_ROWS = 8;
const TICK_STEPS_S = [0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 21600, 86400];
const MAX_TICKS = 5;

// The ids of the finished rollouts whose details are shown.
const opened = new Set();

const isComplete = (rollout) => rollout.complete === rollout.nodes;
const isRunning = (rollout) => rollout.complete + rollout.failed < rollout.nodes;
const markOf = (letter) => MARKS[letter] ?? MARKS["?"];
const listed = (parts) => parts.filter(Boolean).join(" · ");

function colouredBox(colour, set = {}) {
  const box = make("i", set);
  box.style.background = `var(--${colour})`;
  return box;
}

// Returns the time of the first start, as an age, and the time from there to the last end.
function periodOf(timelines) {
  const startMs = Math.max(...timelines.map(({ age_ms: age }) => age));
  return { startMs, spanMs: Math.max(1, ...timelines.map(({ age_ms: age, elapsed_ms: elapsed }) => startMs - age + elapsed)) };
}

// Draws a bar for each timeline, with one path for each colour. A failed one ends in red.
function bars(timelines, { startMs, spanMs }) {
  const paths = {};
  const draw = (colour, left, width, row) => {
    paths[colour] = `${paths[colour] ?? ""}M${left.toFixed(1)} ${row}h${width.toFixed(1)}v1h-${width.toFixed(1)}z`;
  };
  const ends = [];
  timelines.forEach(({ age_ms: age, elapsed_ms: elapsed, marks, failed }, row) => {
    const [start, length] = [(1000 * (startMs - age)) / spanMs, Math.max(4, (1000 * elapsed) / spanMs)];
    for (const { 0: run, 1: letter, index } of marks.matchAll(/(.)\1*/g)) {
      draw(markOf(letter)[0], start + (index * length) / marks.length, (run.length * length) / marks.length, row);
    }
    if (failed) ends.push([Math.max(0, start + length - 12), row]);
  });
  ends.forEach(([left, row]) => draw("bad", left, 12, row));
  const picture = svg("svg", { viewBox: `0 0 1000 ${timelines.length}`, preserveAspectRatio: "none" });
  picture.style.height = `${Math.min(90, 10 + 2 * timelines.length)}px`;
  const layers = Object.entries(paths).sort(([one], [other]) => (one === "bad") - (other === "bad"));
  picture.append(...layers.map(([colour, d]) => svg("path", { d, fill: `var(--${colour})` })));
  return picture;
}

function timeAxis(spanMs) {
  const stepS = TICK_STEPS_S.find((step) => spanMs / 1000 / step <= MAX_TICKS) ?? Math.ceil(spanMs / 1000 / MAX_TICKS);
  const ticks = Array.from({ length: Math.floor((0.93 * spanMs) / 1000 / stepS) + 1 }, (_, index) => {
    const tick = make("span", {}, stepS < 1 ? `${(index * stepS).toFixed(1)} s` : seconds(index * stepS).replace(/ 0 \w+$/, ""));
    tick.style.left = `${((100 * index * stepS * 1000) / spanMs).toFixed(1)}%`;
    return tick;
  });
  return make("div", { className: "axis" }, ...ticks);
}

function legendOf(timelines) {
  const labels = new Map();
  for (const [letter, [colour, label]] of Object.entries(MARKS)) {
    if (timelines.some(({ marks }) => marks.includes(letter))) labels.set(colour, labels.has(colour) ? `${labels.get(colour)}, ${label.replace("limit: ", "")}` : label);
  }
  if (timelines.some(({ failed }) => failed)) labels.set("bad", "failed");
  return make("ul", { className: "legend" }, ...[...labels].map(([colour, label]) => make("li", {}, colouredBox(colour), label)));
}

function renderTimelines({ timelines = [], nodes, failed }) {
  const hasNoCourse = failed === nodes && timelines.every(({ done_permille: done }) => !done);
  if (timelines.length < Math.min(2, nodes - failed) || !timelines.length || hasNoCourse) return [];
  const period = periodOf(timelines);
  const progressOf = ([first, ...others]) => {
    if (first.done_permille === 1000) return make("span", { className: "alive" }, "done");
    const text = `${others.length ? "≥ " : ""}${Math.floor(first.done_permille / 10)} % done`;
    return first.failed && !others.length ? make("span", { className: "down" }, "failed") : make("span", {}, text);
  };
  const row = (label, group) => [make("span", { title: label }, label), bars(group, period), progressOf(group)];
  const rest = timelines.slice(NAMED_ROWS);
  return [make("div", { className: "timelines", role: "img", ariaLabel: "The transfer on each node over time, the slowest first" },
    ...timelines.slice(0, NAMED_ROWS).flatMap((timeline) => row(timeline.node, [timeline])),
    ...(rest.length ? row(many(rest.length, "other"), rest) : []),
    timeAxis(period.spanMs), legendOf(timelines))];
}

// Lists the nodes whose state the summary does not have already.
function renderStragglers({ slowest, cause }) {
  const known = slowest[0]?.failed ? slowest[0].reason : cause && `limited by ${cause.text}`;
  const withoutFigures = (reason) => reason?.replace(/ \S+ \(.*\)$/, "");
  const others = slowest.filter(({ reason }) => withoutFigures(reason) !== withoutFigures(known));
  const row = (node) => make("tr", {}, cell("", node.name), cell("wide", node.zone), cell("number", `${Math.floor(node.done_permille / 10)} %`),
    cell("number wide", rate(node.bytes_per_s)), cell(node.failed ? "reason down" : "reason", ...words(node.reason)));
  return others.length ? [make("table", { className: "slowest" }, ...others.map(row))] : [];
}

// Shows the shares of the work that are done, in progress and lost.
function renderShares({ nodes, complete, failed, done_permille: done, timelines = [] }) {
  const lost = timelines.filter((timeline) => timeline.failed).reduce((all, timeline) => all + timeline.done_permille, 0);
  const shares = [["good", complete], ["running", Math.max(0, (done - lost) / 1000 - complete)], ["bad", failed]];
  return make("div", { className: "shares", ariaHidden: true }, ...shares.map(([colour, count]) => {
    const box = colouredBox(colour, { className: `share-${colour}` });
    box.style.width = `${((100 * count) / nodes).toFixed(1)}%`;
    return box;
  }));
}

function renderDetails(rollout) {
  const saved = ["peers", "deltas", "coding"].map((cause) => [cause, rollout[`saved_by_${cause}_bytes`]]).filter(([, value]) => value);
  const facts = listed([
    rollout.followed && "followed by a policy",
    rollout.size_bytes && `${bytes(rollout.size_bytes)} each`,
    rollout.received_bytes && `${bytes(rollout.received_bytes)} from other nodes`,
    saved.length && `saved ${saved.map(([cause, value]) => `${bytes(value)} by ${cause}`).join(", ")}`,
  ]);
  return [
    make("p", { className: rollout.failed ? "summary down" : "summary", hidden: !rollout.summary }, ...words(rollout.summary ?? "")),
    ...renderTimelines(rollout),
    ...renderStragglers(rollout),
    make("span", { className: "quiet", hidden: !facts }, facts),
  ];
}

function renderFinished(rollout) {
  const isOpen = opened.has(rollout.id);
  const timelines = rollout.timelines ?? [];
  const state = listed([
    `${rollout.nodes} of ${many(rollout.nodes, "node")} done`,
    timelines.length && `in ${seconds(Math.max(1, periodOf(timelines).spanMs / 1000))}`,
    rollout.idle_s && `${seconds(rollout.idle_s)} ago`,
  ]);
  return make("div", { className: "transfer complete" },
    make("span", { className: "what", title: rollout.id }, make("button", { className: "open", value: rollout.id, ariaExpanded: isOpen }, title(rollout))),
    make("span", { className: "pace" }, state), ...(isOpen ? renderDetails(rollout) : []));
}

function renderRollout(rollout) {
  if (isComplete(rollout)) return renderFinished(rollout);
  const state = listed([
    `${rollout.complete} of ${many(rollout.nodes, "node")} done`,
    rollout.failed && `${rollout.failed} failed`,
    isRunning(rollout) && `${Math.floor(rollout.done_permille / rollout.nodes / 10)} %`,
    rollout.bytes_per_s && rate(rollout.bytes_per_s),
    rollout.left_s && `${seconds(rollout.left_s)} left`,
    rollout.idle_s && (isRunning(rollout) ? `idle for ${seconds(rollout.idle_s)}` : `${seconds(rollout.idle_s)} ago`),
  ]);
  return make("div", { className: "transfer" },
    make("span", { className: "what", title: rollout.id }, title(rollout)),
    make("span", { className: "pace" }, state), renderShares(rollout), ...renderDetails(rollout));
}
