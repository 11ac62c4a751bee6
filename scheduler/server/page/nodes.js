// The node list: resources, jobs, and reasons for being out of service.

import { ask, showDialog, bar, bytes, choices, count, duration, el, searchField, jobLink, moment, pager, query, ApiError, state, table, withQuery } from "./parts.js";

const KINDS = /** @type {const} */ ([["", "all"], ["busy", "busy"], ["idle", "idle"], ["cordoned", "cordoned"], ["lost", "lost"]]);
const COLOURS = /** @type {const} */ ([["busy", "runs"], ["idle", "free"], ["cordoned", "aside"], ["lost", "away"]]);

/**
 * Sends a request, and shows the error if it fails.
 * @param {import("./app.js").PageContext} place
 * @param {string} path
 * @param {{ send?: object, method?: string }} options
 */
async function act(place, path, options) {
  const said = /** @type {HTMLElement} */ (document.getElementById("said"));
  try {
    await ask(path, options);
    said.textContent = "";
  } catch (error) {
    said.textContent = error instanceof ApiError ? error.message : String(error);
  }
  place.again();
}

/** Formats a time for a `datetime-local` input. @param {number} ms */
const local = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 16);

/**
 * @param {any} node
 * @param {import("./app.js").PageContext} place
 */
function actions(node, place) {
  const path = `/api/nodes/${node.node}/`;
  const isCordoned = node.state === "cordoned";
  const change = async () => {
    const choice = (/** @type {string} */ value, /** @type {string} */ text, /** @type {boolean} */ first = false) =>
      el("label", { class: "choice" }, el("input", { type: "radio", name: "verb", value, checked: first }), text);
    const maintain = choice("maintain", "Schedule maintenance", isCordoned);
    // Whoever sets a time does not want the node drained now.
    const oninput = () => (maintain.querySelector("input").checked = true);
    const said = await showDialog(`Take ${node.node} (${node.host}) out of service?`, el("fieldset", {},
      el("legend", { class: "skip" }, "Action"),
      !isCordoned && choice("drain", "Drain: move suspendable jobs to other nodes, and let the others finish", true),
      !isCordoned && choice("cordon", "Cordon: start no new jobs, and let running jobs continue"),
      node.state === "lost" && choice("remove", "Remove: delete the node from the cluster"),
      maintain,
      el("div", { class: "tools window", oninput },
        el("label", {}, "start", el("input", { type: "datetime-local", name: "from", value: local(Date.now()) })),
        el("label", {}, "duration in hours", el("input", { type: "number", name: "hours", min: "0.1", step: "any", value: "2" })))), "Apply");
    if (!said) return;
    const from = new Date(said.from).getTime() || Date.now();
    await act(place, path + said.verb, { send: { reason: said.reason, from, until: from + Math.round(Number(said.hours) * 3_600_000) } });
  };
  if (isCordoned) {
    return [el("button", { class: "small", onclick: () => act(place, `${path}uncordon`, { send: {} }), "aria-label": `Uncordon: ${node.node}` }, "Uncordon"), " ",
      el("button", { class: "small", onclick: change, "aria-label": `Maintenance … ${node.node}` }, "Maintenance …")];
  }
  return el("button", { class: "small", onclick: change, "aria-label": `Cordon or drain … ${node.node}` }, "Cordon or drain …");
}

/**
 * The current and future maintenance windows.
 * @param {any[]} windows
 * @param {import("./app.js").PageContext} place
 */
function planned(windows, place) {
  if (windows.length === 0) return null;
  return [
    el("h2", {}, "Maintenance"),
    table("Maintenance", [
      ["nodes", (window) => window.nodes.join(" ")],
      ["start", (window) => (window.from > Date.now() ? `${moment(window.from)}, in ${duration(window.from - Date.now())}` : "in progress")],
      // A drain is a window without an end.
      ["duration", (window) => (window.until - window.from > 31_536_000_000 ? "until uncordoned" : duration(window.until - window.from)), "short"],
      ["reason", (window) => window.reason],
      ...(place.me.steers_nodes ? [/** @type {import("./parts.js").Column} */ (["", (/** @type {any} */ window) =>
        el("button", { class: "small", onclick: () => act(place, `/api/windows/${window.id}`, { method: "DELETE" }), "aria-label": `Cancel the maintenance of ${window.nodes.join(" ")}` }, "Cancel"), "short"])] : []),
    ], windows)];
}

/** @type {import("./app.js").Page} */
export const nodes = {
  title: "Nodes",
  every: 3000,
  load: ({ query: asked, signal }) =>
    ask(`/api/nodes${query(Object.fromEntries(asked))}`, { signal }),
  show: (list, place) => {
    const { query: asked, me, narrow } = place;
    const find = asked.get("find") ?? "";
    const { busy, idle, cordoned, lost } = list.counts;
    const many = { "": busy + idle + cordoned + lost, busy, idle, cordoned, lost };
    const used = (/** @type {[number, number]} */ [some, all]) => (all ? `${some} / ${all}` : "");
    return [
      el("h1", {}, "Nodes"),
      el("div", { class: "tools" },
        searchField("Search by name, location, group or reason", find, (text) => narrow(withQuery({ find: text }))),
        choices("State", "state", KINDS.map(([name, text]) => [name, `${text} ${count(many[name])}`]))),
      list.places.length > 0 && el("details", { open: list.places.length <= 24 },
        el("summary", {}, `Locations: ${count(list.places.length)}`),
        el("ul", { class: "places" }, list.places.map((/** @type {[string, Record<string, number>]} */ [name, kinds]) =>
          el("li", {}, el("a", { href: `/nodes${query({ find: name })}` }, name || "unknown location",
            bar(COLOURS.map(([state]) => `${kinds[state] ?? 0} ${state}`).join(", "), COLOURS.map(([state, colour]) => [colour, kinds[state] ?? 0]), "thin")))))),
      el("p", { id: "said", class: "bad", role: "alert", "data-own": true }),
      list.nodes.length === 0 ? el("p", {}, find ? "No nodes match." : "No nodes.") : table("Nodes", [
        ["node", (node) => node.node, "short", "node"],
        ["host", (node) => [node.host, el("div", { class: "quiet" }, node.place)], "wide", "host"],
        ["group", (node) => [node.group, el("div", { class: "quiet" }, node.features.join(", "))], "wide", "group"],
        ["state", (node) => [state(node.state), node.slow && el("div", {}, state("suspending", "slow"))], "short", "state"],
        ["GPUs allocated", (node) => used(node.gpus), "number wide", "-gpus"],
        ["slots allocated", (node) => used(node.slots), "number widest"],
        ["GPU use", (node) => (typeof node.usage?.gpu_percent === "number" ? `${Math.round(node.usage.gpu_percent)} %` : ""), "number wide"],
        ["cores in use", (node) => `${(node.usage?.cores ?? 0).toFixed(1)} / ${node.cores}`, "number widest"],
        ["memory in use", (node) => `${bytes(node.usage?.memory ?? 0)} / ${bytes(node.memory)}`, "number widest"],
        ["jobs", (node) => [node.jobs.map((/** @type {string} */ job) => [jobLink(job), " "]), node.others > 0 && `${node.others} ${node.jobs.length ? "more" : "of other users"}`]],
        ["reason", (node) => [node.reason || (node.silent > 0 ? `no heartbeat for ${duration(node.silent)}` : node.warnings.join("; ")), node.slow && el("div", {}, node.slow)]],
        ...(me.steers_nodes ? [/** @type {import("./parts.js").Column} */ (["", (/** @type {any} */ node) => actions(node, place), "short"])] : []),
      ], list.nodes),
      planned(list.windows, place),
      pager(list),
    ];
  },
};
