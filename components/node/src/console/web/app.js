// The console's frame: routes after `#`, polling, the theme and the keyboard.
//
// A view has a `title` and `render(data, status, parameters)`. `request(parameters)` names its data under
// `console/api/`, and `actions(parameters)` are the controls beside its title.

import { h, update } from "./dom.js";
import { ago, clock, sentence } from "./format.js";
import heat from "./heat.js";
import overview, { TONES } from "./overview.js";
import placement from "./placement.js";
import { region, regions } from "./regions.js";
import stores from "./stores.js";
import transactions from "./transactions.js";
import { badge, empty, icon, route } from "./widgets.js";

const POLL_INTERVAL_MS = 2500;
/** This is longer than a node waits for a frozen leader, so that the node can still respond. */
const REQUEST_TIMEOUT_MS = 10_000;
const THEMES = ["auto", "light", "dark"];

const VIEWS = new Map(Object.entries({ "": overview, stores, regions, region, heat, placement, transactions }));
const MENU = [...VIEWS].filter(([, view]) => !view.parent);
const UNKNOWN = {
  title: "Not found",
  worksWithoutLeader: true,
  render: () => h("div.card", null, empty("The console has no such view", h("a", { href: route("") }, "Go to the overview"))),
};

const element = (id) => document.getElementById(id);

/** `failure` is why this node gives no status, and `error` why the view has no fresh data. */
const state = { name: null, view: null, parameters: null, status: null, updated: null, failure: null, data: null, error: null };
let polling = new AbortController();

async function request(path, signal) {
  const options = { signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)]) };
  const response = await fetch(`console/api/${path}`, options).catch(() => null);
  const body = await response?.json().catch(() => null);
  if (response?.ok && body) return { body };
  return { error: body?.error ?? (response ? `the node responds with status ${response.status}` : "this node does not respond") };
}

const canLoad = () => state.view.worksWithoutLeader || state.status?.regions;

/** Refreshes the status and the view's data until `signal` is aborted. A hidden tab sends no requests. */
async function poll(signal) {
  for (let needsStatus = !state.status; !signal.aborted; needsStatus = true) {
    if (needsStatus) {
      const { body, error } = await request("status", signal);
      if (signal.aborted) return;
      Object.assign(state, { failure: error }, body && { status: body, updated: Date.now() });
      render();
    }
    if (state.view.request && !state.failure && canLoad()) {
      const { body, error } = await request(state.view.request(state.parameters), signal);
      if (signal.aborted) return;
      Object.assign(state, { error, data: body ?? state.data });
      render();
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
    if (document.hidden) return;
  }
}

function restartPolling() {
  polling.abort();
  polling = new AbortController();
  poll(polling.signal);
}

function banner() {
  const { status, failure, error, data, updated, view } = state;
  const show = (tone, ...text) => h(`p.banner.${tone}`, { role: "alert" }, icon(tone), h("span", null, text));
  if (!status) return null;
  if (failure) return show("critical", h("b", null, `${sentence(failure)}. `), `This is the state of ${clock(updated)}. The console keeps trying.`);
  if (error && canLoad() && (data || view.worksWithoutLeader)) return show("warning", h("b", null, "This view is out of date. "), `${sentence(error)}.`);
  if (view === overview || status.verdict === "healthy") return null;
  return show(TONES[status.verdict], `${status.summary} `, h("a", { href: route("") }, "See what to do"));
}

function content() {
  const { view, status, data, error, failure, parameters } = state;
  const message = (...parts) => h("div.card", null, empty(...parts));
  const loading = h("div.card.loading", { "aria-busy": "true" }, empty("Loading…"));
  if (!status) return failure ? message(sentence(failure), "The console keeps trying.") : loading;
  if (!canLoad()) return message("This view needs placement's leader", "The view returns when the members have elected a leader.");
  if (data || view.worksWithoutLeader) return view.render(data, status, parameters);
  if (!error && !failure) return loading;
  return message(sentence(error ?? failure), h("a", { href: route(view.parent ?? state.name) }, "Start over"));
}

function theme() {
  return document.documentElement.dataset.theme ?? THEMES[0];
}

/** The theme is remembered where the browser allows that. */
function storedTheme(value) {
  try {
    if (value) localStorage.setItem("esker-theme", value);
    return localStorage.getItem("esker-theme");
  } catch {
    return null;
  }
}

function nextTheme() {
  document.documentElement.dataset.theme = THEMES[(THEMES.indexOf(theme()) + 1) % THEMES.length];
  storedTheme(theme());
  render();
}

function render() {
  const { name, view, parameters, status, failure, updated } = state;
  const title = typeof view.title === "string" ? view.title : view.title(parameters);
  const verdict = failure ? "offline" : status?.verdict;
  document.title = [verdict !== "healthy" && verdict && sentence(verdict), title, "Esker"].filter(Boolean).join(" · ");
  update(element("nav"), MENU.map(([target, it], at) =>
    h("a", { href: route(target), "aria-current": target === (view.parent ?? name) && "page", "aria-keyshortcuts": at + 1 },
      icon(target || "overview"), h("span", null, it.title), h("kbd", { "aria-hidden": "true" }, String(at + 1)))));
  const fact = (term, value) => value && [h("dt", null, term), h("dd", { title: value }, value)];
  update(element("about"),
    h("dl", null,
      fact("Node", location.host), fact("Cluster", status?.cluster_id),
      fact("Version", status?.cluster_version),
      fact("Backup", status?.regions && (status.last_backup ? ago(status.last_backup.age_ms) : "none yet")),
      fact("Updated", updated && clock(updated))),
    h("div.controls", null,
      h("a", { href: route("") }, badge(TONES[verdict] ?? "neutral", sentence(verdict ?? "connecting"))),
      h("button.plain", { id: "theme", onclick: nextTheme, "aria-label": `Theme: ${theme()}` }, icon("theme"), sentence(theme()))));
  update(element("announce"), failure ?? status?.summary);
  update(element("main"),
    h("div.titlebar", null, h("h1", null, title), h("div.actions", null, view.actions?.(parameters))),
    h("div.notices", null, banner()),
    h(`div.content.${failure ? "stale" : ""}`, null, content()));
}

function navigate() {
  const [, name, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s);
  const [view, parameters] = [VIEWS.get(name) ?? UNKNOWN, new URLSearchParams(query)];
  const [isFirst, isSameView] = [!state.view, view === state.view];
  const hasData = isSameView && view.request?.(parameters) === view.request?.(state.parameters);
  Object.assign(state, { name, view, parameters, error: null, data: hasData ? state.data : null });
  if (!isSameView) element("main").replaceChildren();
  render();
  if (element("search")) element("search").value = parameters.get("key") ?? "";
  if (!hasData) scrollTo(0, 0);
  if (!isFirst && document.activeElement === document.body) element("main").focus({ preventScroll: true });
  element("nav").querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "nearest" });
  restartPolling();
}

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target instanceof HTMLInputElement) {
    if (event.key !== "Escape") return;
    event.preventDefault();
    return element("main").focus({ preventScroll: true });
  }
  if (event.key === "/") {
    event.preventDefault();
    if (state.view !== regions) {
      history.pushState(null, "", route("regions"));
      navigate();
    }
    element("search").focus();
    element("search").select();
  } else if (MENU[event.key - 1]) {
    location.hash = route(MENU[event.key - 1][0]);
  }
}

if (THEMES.includes(storedTheme())) document.documentElement.dataset.theme = storedTheme();
element("skip").onclick = () => element("main").focus();
addEventListener("hashchange", navigate);
addEventListener("keydown", onKey);
document.addEventListener("visibilitychange", () => document.hidden || restartPolling());
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", render);
navigate();
