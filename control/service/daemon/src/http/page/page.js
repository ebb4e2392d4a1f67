// Displays the events of /v1/live. The page loads no external resources, so it works offline.
"use strict";

const at = (id) => document.getElementById(id);
const FABRICS = ["rdma", "dpdk", "xdp", "udp", "tcp"];
// Samples are kept for an hour; the buttons choose how much of it the charts show.
const KEPT_MS = 3600000;
const SPANS = { 5: [5, 3, 1, 0], 15: [15, 10, 5, 0], 60: [60, 40, 20, 0] };
// A finished transfer stays for a minute, and the last few stay until newer ones come.
const FINISHED_MS = 60000;
const FINISHED = 3;
// A finished transfer without a name is only counted if it is smaller.
const SMALL_BYTES = 1e6;
// Samples arrive every 2 seconds. After this time without one, the connection counts as lost.
const SILENCE_MS = 7000;

// `velo dashboard` puts the token in the URL fragment, which reaches no server or log. It is removed from
// the address and kept for this tab.
const given = new URLSearchParams(location.hash.slice(1)).get("token");
if (given) {
  sessionStorage.setItem("token", given);
  history.replaceState(null, "", location.pathname);
}

const authorization = () => ({ Authorization: `Bearer ${sessionStorage.getItem("token") ?? ""}` });

let samples = [];
let members = [];
let links = new Map();
let heard = null;
let minutes = Number(sessionStorage.getItem("minutes")) || 15;

// ---- number formatting

function bytes(count) {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  let unit = 0;
  while (count >= 999.5 && unit < units.length - 1) {
    count /= 1000;
    unit += 1;
  }
  const digits = unit === 0 || count >= 99.95 ? 0 : count >= 9.995 ? 1 : 2;
  return `${count.toFixed(digits)} ${units[unit]}`;
}

function seconds(count) {
  if (count < 60) return `${Math.round(count)} s`;
  if (count < 3600) return `${Math.floor(count / 60)} min ${Math.round(count % 60)} s`;
  if (count < 86400) return `${Math.floor(count / 3600)} h ${Math.floor((count / 60) % 60)} min`;
  return `${Math.floor(count / 86400)} d ${Math.floor((count / 3600) % 24)} h`;
}

const many = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const sum = (rates) => Object.values(rates).reduce((all, rate) => all + rate, 0);
const receivedIn = ({ received, cache, origin }) => ({ ...received, ...(cache && { cache }), ...(origin && { origin }) });
// The key `origin` counts all servers and buckets.
const sourceName = (key) => (key === "origin" ? "servers" : key);
const clock = (ms) => new Date(ms).toLocaleTimeString();

// ---- DOM updates: only changed nodes are written, which keeps the layout stable

function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function make(name, set = {}, ...inside) {
  const element = Object.assign(document.createElement(name), set);
  element.append(...inside);
  return element;
}

// Text in backticks is a command or a configuration key.
const words = (text) => text.split("`").map((part, place) => (place % 2 ? make("code", {}, part) : part));

function figure(element, text) {
  if (element.dataset.text === text) return;
  element.dataset.text = text;
  const [number, ...unit] = text.split(" ");
  element.replaceChildren(number, " ", make("small", {}, unit.join(" ")));
}

// ---- page sections

function showNow(moment) {
  say(at("name"), moment.name);
  document.title = `${moment.name} – Velo`;
  say(at("about"), `zone ${moment.zone}, velo ${moment.version}`);
  figure(at("receiving"), `${bytes(sum(receivedIn(moment.rates)))}/s`);
  figure(at("sending"), `${bytes(sum(moment.rates.sent))}/s`);
  say(at("received"), `${bytes(moment.received_bytes)} since the start`);
  say(at("sent"), `${bytes(moment.sent_bytes)} since the start`);
  figure(at("up"), `${moment.members_up} of ${moment.members}`);
  const missing = moment.members - moment.members_up;
  say(at("down"), missing ? `${many(missing, "node")} not reachable` : "all nodes");
  figure(at("store"), bytes(moment.store_used_bytes + moment.store_reserved_bytes));
  say(at("free"), `${bytes(moment.store_free_bytes)} free`);
}

function showProblems(problems) {
  const text = JSON.stringify(problems);
  const list = at("problems");
  if (list.dataset.text === text) return;
  list.dataset.text = text;
  const items = problems.map(({ severity, text }) => make("li", { className: severity }, make("b", {}, severity), ...words(text)));
  list.replaceChildren(...(items.length ? items : [make("li", { className: "well" }, "No problems found.")]));
}

const ended = ({ state }) => state !== "running" && state !== "waiting";
const unnamed = ({ what }) => /^(blob|tree):/.test(what);
const internal = ({ what }) => /^(deltas\/|repositories\/|profiles\/[0-9a-f]{64}$)/.test(what);
const called = (transfer) => (unnamed(transfer) ? `${transfer.what.startsWith("tree") ? "directory" : "file"} ${transfer.what.slice(5, 17)}` : transfer.what);

// Whether a transfer takes the row of an earlier one with the same name. A small one does not displace a larger one: it is a step of the
// same command, such as a directory's list of files.
function replaces(later, earlier) {
  if (!ended(earlier)) return !ended(later) && later.total_bytes >= earlier.total_bytes;
  const small = later.received_bytes < Math.min(SMALL_BYTES, earlier.received_bytes);
  return !(small && later.state === "complete" && earlier.state === "complete");
}

// Returns the transfers to display, one for each name, and the number of the others.
function chosen(transfers, now) {
  const best = new Map();
  let others = 0;
  for (const transfer of [...transfers].sort((one, other) => one.job - other.job)) {
    if (internal(transfer) || (transfer.state === "complete" && unnamed(transfer) && transfer.total_bytes < SMALL_BYTES)) {
      others += 1;
      continue;
    }
    const key = `${transfer.kind} ${transfer.what}`;
    const known = best.get(key);
    if (!known || replaces(transfer, known)) best.set(key, transfer);
  }
  const shown = [...best.values()].sort((one, other) => ended(one) - ended(other) || other.job - one.job);
  let finished = 0;
  return [shown.filter((one) => !ended(one) || ++finished <= FINISHED || one.job + one.elapsed_ms + FINISHED_MS >= now), others];
}

function sources({ from, sources }) {
  if (!sources) return "";
  const names = from ?? [];
  const more = sources - names.length;
  if (!names.length) return ` from ${many(sources, "node")}`;
  return ` from ${names.join(", ")}${more > 0 ? ` and ${many(more, "other node")}` : ""}`;
}

function progress(transfer, now) {
  const of = `${bytes(transfer.done_bytes)} of ${transfer.total_bytes ? bytes(transfer.total_bytes) : "unknown size"}`;
  const ago = `${seconds(Math.max(0, now - transfer.job - transfer.elapsed_ms) / 1000)} ago`;
  switch (transfer.state) {
    case "running": return `${of}${sources(transfer)}${transfer.left_s === null ? "" : `, ${seconds(transfer.left_s)} left`}`;
    case "waiting": return `${of}, waiting for a node that has the rest`;
    case "complete": return `${bytes(transfer.total_bytes)}${sources(transfer)}, finished ${ago}`;
    case "failed": return `failed ${ago}: ${transfer.error}`;
    default: return `${transfer.state} ${ago}: ${of}${sources(transfer)}`;
  }
}

function circumstances({ kind, caller, retries, cause }) {
  const verb = { download: "read by", upload: "written by" }[kind] ?? "for";
  const facts = [caller && `${verb} ${caller}`, retries && `${many(retries, "request")} repeated`,
    cause && cause.kind !== "unknown" && `limited by ${cause.text.replaceAll("`", "")}`];
  return facts.filter(Boolean).map((fact) => ` · ${fact}`).join("");
}

function speed(transfer) {
  if (!ended(transfer)) return transfer.state === "running" ? `${bytes(transfer.bytes_per_s)}/s` : "";
  const received = transfer.received_bytes ?? transfer.done_bytes;
  return received ? `${bytes((received * 1000) / Math.max(transfer.elapsed_ms, 1))}/s` : "";
}

function showTransfers(transfers, now) {
  const box = at("transfers");
  const old = new Map([...box.children].map((row) => [row.dataset.job, row]));
  const [shown, others] = chosen(transfers, now);
  const rows = shown.map((transfer) => {
    const row = old.get(String(transfer.job)) ?? make("div", {},
      make("span"), make("span", { className: "pace" }), make("progress", { max: 1 }), make("span", { className: "quiet" }));
    const [what, pace, bar, words] = row.children;
    row.dataset.job = transfer.job;
    row.className = `transfer ${transfer.state}`;
    what.className = "what";
    what.title = transfer.what;
    say(what, called(transfer));
    say(pace, speed(transfer));
    const share = transfer.total_bytes ? transfer.done_bytes / transfer.total_bytes : 0;
    bar.hidden = ended(transfer);
    bar.value = share;
    bar.setAttribute("aria-label", `${called(transfer)}: ${Math.floor(share * 100)} %`);
    say(words, progress(transfer, now) + circumstances(transfer));
    return row;
  });
  if (!rows.length) rows.push(old.get("none") ?? make("p", { className: "quiet" }, ...words("No transfers in the last few minutes. `velo get NAME DIR` starts one.")));
  if (!shown.length) rows[0].dataset.job = "none";
  if (others) {
    const row = old.get("others") ?? make("p", { className: "quiet" });
    row.dataset.job = "others";
    say(row, `Not shown: ${many(others, "small or internal transfer")}.`);
    rows.push(row);
  }
  if (rows.length !== box.children.length || rows.some((row, place) => row !== box.children[place])) box.replaceChildren(...rows);
}

const order = { down: 0, unknown: 1, alive: 2, left: 3 };

const SOURCES = { "From other nodes": (sample) => sum(sample.received), "From the shared cache": (sample) => sample.cache, "From servers and buckets": (sample) => sample.origin };

function showSources() {
  const since = (samples.at(-1)?.at_ms ?? 0) - minutes * 60000;
  const tiles = Object.entries(SOURCES).flatMap(([label, rateOf]) => {
    const amounts = samples.map((sample, place) => (place && sample.at_ms >= since ? (rateOf(sample) * (sample.at_ms - samples[place - 1].at_ms)) / 1000 : 0));
    const amount = make("p", { className: "figure" });
    figure(amount, bytes(sum(amounts)));
    return sum(amounts) ? [make("div", {}, make("h3", {}, label), amount)] : [];
  });
  at("sources").replaceChildren(...tiles);
  at("sources").parentElement.hidden = !tiles.length;
}

const CELLS = ["", "", "wide", "wide", "number", "number", "number wide"];

function showMembers() {
  if (at("node").hidden) return;
  const wanted = at("find").value.trim().toLowerCase();
  const fits = (member) => `${member.name} ${member.zone} ${member.state} ${member.node}`.toLowerCase().includes(wanted);
  const shown = members.filter(fits).sort((one, other) =>
    other.this - one.this || order[one.state] - order[other.state] || one.name.localeCompare(other.name, undefined, { numeric: true }));
  const body = at("members");
  const old = new Map([...body.children].map((row) => [row.dataset.node, row]));
  const rows = shown.map((member) => {
    const row = old.get(member.node) ?? make("tr", {}, ...Array.from({ length: 7 }, (_, cell) => make("td", { className: CELLS[cell] })));
    row.dataset.node = member.node;
    const link = links.get(member.node);
    const loss = link?.loss_ppm >= 50 ? `, ${(link.loss_ppm / 10000).toFixed(2)} % retries` : "";
    const cells = [
      member.this ? `${member.name} (this)` : member.name,
      member.state,
      member.zone,
      link?.fabric ?? "–",
      link?.received ? `${bytes(link.received)}/s` : "–",
      link?.sent ? `${bytes(link.sent)}/s` : "–",
      link?.rtt_us ? `${(link.rtt_us / 1000).toFixed(2)} ms${loss}` : "–",
    ];
    cells.forEach((text, cell) => say(row.children[cell], text));
    row.children[0].title = member.name;
    row.children[1].className = member.state;
    return row;
  });
  if (rows.length !== body.children.length || rows.some((row, place) => row !== body.children[place])) body.replaceChildren(...rows);
  say(at("shown"), wanted ? `${shown.length} of ${many(members.length, "node")}` : "");
}

// ---- stacked area charts, drawn for the available width

function svg(name, set, text) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(set)) element.setAttribute(key, value);
  if (text !== undefined) element.textContent = text;
  return element;
}

// Rounds up to 1, 2, 3, 5, 10, 20, … for a readable scale.
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1e6)));
  return [1, 2, 3, 5, 10].map((step) => step * power).find((top) => top >= value);
}

// Averages the visible samples down to at most one for every two pixels.
function thinned(samples, rates, width) {
  const since = (samples.at(-1)?.at_ms ?? 0) - minutes * 60000;
  const shown = samples.filter((sample) => sample.at_ms >= since);
  const step = Math.max(1, Math.ceil((shown.length * 2) / width));
  const points = [];
  // Groups begin at fixed times, or the shape would change with every sample.
  for (const sample of shown) {
    const group = Math.floor(sample.at_ms / (step * 2000));
    if (points.at(-1)?.group !== group) points.push({ group, at_ms: sample.at_ms, count: 0, sums: {} });
    const point = points.at(-1);
    point.at_ms = sample.at_ms;
    point.count += 1;
    for (const [kind, rate] of Object.entries(rates(sample))) point.sums[kind] = (point.sums[kind] ?? 0) + rate;
  }
  return points.map(({ at_ms, count, sums }) => ({ at_ms, rates: Object.fromEntries(Object.entries(sums).map(([kind, all]) => [kind, all / count])) }));
}

function chart(figure, samples, rates) {
  const width = Math.max(figure.clientWidth - 32, 100);
  const [height, left, bottom] = [170, 62, 20];
  const until = samples.at(-1)?.at_ms ?? Date.now();
  const points = thinned(samples, rates, width - left);
  const x = (ms) => left + (width - left) * Math.max(0, 1 - (until - ms) / (minutes * 60000));
  const kinds = [...FABRICS, "peers", "cache", "origin"].filter((fabric) => points.some((point) => point.rates[fabric]));
  const top = ceiling(Math.max(...points.map((point) => sum(point.rates)), 1));
  const y = (rate) => 6 + (height - bottom - 6) * (1 - rate / top);
  const picture = svg("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": `${figure.querySelector("h3").textContent}: the last ${minutes} minutes, up to ${bytes(top)}/s` });
  for (const share of [0, 0.5, 1]) {
    picture.append(svg("line", { class: "grid", x1: left, x2: width, y1: y(top * share), y2: y(top * share) }));
    picture.append(svg("text", { x: left - 6, y: y(top * share) + 4, "text-anchor": "end" }, share ? `${bytes(top * share)}/s` : "0"));
  }
  for (const ago of SPANS[minutes]) {
    const anchor = ago === minutes ? "start" : ago ? "middle" : "end";
    picture.append(svg("text", { x: x(until - ago * 60000), y: height - 4, "text-anchor": anchor }, ago ? `−${ago} min` : "now"));
  }
  const floor = points.map(() => 0);
  for (const kind of kinds) {
    const under = points.map((point, place) => [x(point.at_ms), y(floor[place])]);
    points.forEach((point, place) => { floor[place] += point.rates[kind] ?? 0; });
    const over = points.map((point, place) => [x(point.at_ms), y(floor[place])]);
    const corners = [...over, ...under.reverse()].map(([px, py]) => `${px.toFixed(1)},${py.toFixed(1)}`);
    picture.append(svg("polygon", { class: kind, points: corners.join(" ") }));
  }
  const legend = make("ul", { className: "legend" }, ...kinds.map((kind) => {
    const all = samples.filter((sample) => sample.at_ms >= until - minutes * 60000).map((sample) => rates(sample)[kind] ?? 0);
    return make("li", {}, make("i", { className: kind }), `${sourceName(kind)}, peak ${bytes(Math.max(...all))}/s`);
  }));
  if (!kinds.length) legend.append(make("li", { className: "quiet" }, "no traffic in this period"));
  figure.replaceChildren(figure.firstElementChild, picture, legend);
}

function showCharts() {
  chart(at("in"), samples, receivedIn);
  chart(at("out"), samples, (sample) => sample.sent);
  showSources();
}

// ---- the connection

function state(name, text, lost = "") {
  at("link").dataset.state = name;
  say(at("link"), text);
  at("lost").hidden = !lost;
  say(at("lost"), lost);
  document.body.classList.toggle("stale", Boolean(lost));
}

const events = {
  history(past) { samples = past; },
  members(all) { members = all; },
  now(moment) {
    if (samples.at(-1)?.at_ms !== moment.rates.at_ms) samples.push(moment.rates);
    const since = moment.rates.at_ms - KEPT_MS;
    samples = samples.filter((sample) => sample.at_ms >= since);
    links = new Map(moment.links.map((link) => [link.node, link]));
    heard = Date.now();
    state("live", "live");
    showNow(moment);
    showProblems(moment.problems);
    showTransfers(moment.transfers, moment.rates.at_ms);
    showMembers();
    showCharts();
  },
};

function take(text) {
  const field = (name) => text.split("\n").filter((line) => line.startsWith(`${name}: `)).map((line) => line.slice(name.length + 2)).join("\n");
  events[field("event")]?.(JSON.parse(field("data")));
}

// EventSource can only send a token in the URL, which gets logged. So the stream is parsed here.
async function follow() {
  const stop = new AbortController();
  let last = Date.now();
  const watch = setInterval(() => Date.now() - last > SILENCE_MS && stop.abort(), 1000);
  try {
    const answer = await fetch("v1/live", { headers: authorization(), signal: stop.signal, cache: "no-store" });
    if (answer.status === 401) return "token";
    if (!answer.ok) return `the node answers with status ${answer.status}`;
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ""; ;) {
      const { done, value } = await reader.read();
      if (done) return "the node has closed the connection";
      last = Date.now();
      const parts = (text + value).split("\n\n");
      text = parts.pop();
      parts.forEach(take);
    }
  } catch {
    return "the node does not answer";
  } finally {
    clearInterval(watch);
    stop.abort();
  }
}

async function run() {
  for (;;) {
    const why = await follow();
    if (why === "token") {
      state("lost", "no access", "The access token is missing, has expired or was revoked. Run `velo dashboard`, and open the address that it prints.");
      return;
    }
    const since = heard ? ` The figures are from ${clock(heard)}.` : "";
    state("lost", "connection lost", `Connection lost: ${why}.${since} Trying again…`);
    await new Promise((wake) => setTimeout(wake, 1500));
  }
}

function choose(chosen) {
  minutes = chosen;
  sessionStorage.setItem("minutes", chosen);
  for (const button of at("span").children) button.setAttribute("aria-pressed", Number(button.dataset.minutes) === chosen);
  if (samples.length) showCharts();
}

for (const button of at("span").children) button.addEventListener("click", () => choose(Number(button.dataset.minutes)));
choose(minutes in SPANS ? minutes : 15);
at("find").addEventListener("input", showMembers);
new ResizeObserver(() => samples.length && showCharts()).observe(at("in"));
addEventListener("hashchange", () => location.reload());
run();
