// Displays /v1/catalog. It is polled only while this view is visible, because every poll queries the holders.
// The helpers are those of page.js and cluster.js.
"use strict";

const NAMES_POLL_MS = 10000;
const TYPING_PAUSE_MS = 250;

// The name whose versions are shown.
let openName = null;
// Counts the updates, so that a late response does not replace a newer one.
let namesUpdate = 0;
let namesTimer = 0;

async function fetchCatalog(path) {
  const response = await fetch(`v1/catalog${path}`, { headers: authorization(), cache: "no-store", signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });
  if (response.status === 404) return { total: 0, entries: [] };
  if (!response.ok) throw new Error(`status ${response.status}`);
  return response.json();
}

function copiesCell({ holders, has_more_holders: hasMore, is_spread: isSpread, required_copies: required }, isCurrent) {
  if (!holders.length) return isSpread ? cell("", "spread") : cell(isCurrent ? "down" : "unknown", "none");
  if (hasMore) return cell("", `more than ${holders.length}`);
  return holders.length < required ? cell("unreachable", `${holders.length} of ${required}`) : cell("", `${holders.length}`);
}

function renderVersion(entry, isCurrent) {
  const label = isCurrent
    ? make("button", { className: "name", value: entry.name, ariaExpanded: entry.name === openName }, entry.name)
    : `${entry.name}@${entry.version}`;
  return make("tr", { className: isCurrent ? "" : "earlier" }, make("td", { title: entry.id }, label), cell("number", `${entry.version}`),
    cell("number", entry.size_bytes ? bytes(entry.size_bytes) : "–"), copiesCell(entry, isCurrent),
    cell("wide holders", entry.holders.join(", ") + (entry.has_more_holders ? ", …" : "")), cell("wide", new Date(entry.updated_ms).toLocaleString()));
}

function showNames(names, versions, search) {
  const note = (text) => make("tr", { className: "earlier" }, make("td", { colSpan: 6, className: "quiet" }, ...words(text)));
  const earlier = versions.entries.slice(1).map((entry) => renderVersion(entry, false));
  if (versions.total > versions.entries.length) earlier.push(note(`\`velo ref log ${openName}\` lists all ${versions.total} versions.`));
  if (!earlier.length) earlier.push(note("There is no earlier version."));
  const rows = names.entries.flatMap((entry) => [renderVersion(entry, true), ...(entry.name === openName ? earlier : [])]);
  const hadFocus = document.activeElement.matches(".name") && document.activeElement.value;
  patch(at("names-rows"), rows.length ? rows : [note(search ? "No name matches." : "There are no names. `velo put PATH --name NAME` creates one.")]);
  [...document.querySelectorAll(".name")].find((button) => button.value === hadFocus)?.focus();
  say(at("names-shown"), names.total > names.entries.length ? `${names.entries.length} of ${names.total} names: search to see others.` : many(names.total, "name"));
}

async function updateNames() {
  const [update, search] = [++namesUpdate, at("names-find").value.trim()];
  clearTimeout(namesTimer);
  if (document.hidden || at("names").hidden) return;
  const requests = [fetchCatalog(`?search=${encodeURIComponent(search)}`), openName ? fetchCatalog(`/${encodeURIComponent(openName)}`) : { total: 0, entries: [] }];
  const [catalogs, failure] = await Promise.all(requests).then((all) => [all, ""], (error) => [null, `The names cannot be updated: ${error.message}. Trying again…`]);
  if (update !== namesUpdate) return;
  at("names-lost").hidden = !failure;
  say(at("names-lost"), failure);
  if (catalogs) showNames(...catalogs, search);
  namesTimer = setTimeout(updateNames, NAMES_POLL_MS);
}

document.addEventListener("click", ({ target }) => {
  if (target.matches(".name")) openName = target.value === openName ? null : target.value;
  if (target.matches(".name, [data-view]")) updateNames();
});
at("names-find").addEventListener("input", () => {
  clearTimeout(namesTimer);
  namesTimer = setTimeout(updateNames, TYPING_PAUSE_MS);
});
document.addEventListener("visibilitychange", updateNames);
updateNames();
