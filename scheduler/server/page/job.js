// The page of one job or array: a summary, and tabs for logs, charts, the timeline, goodput, incidents and details.

import { ask, bytes, count, counted, duration, el, jobLink, moment, priorityName, query, shellWord, state, table } from "./parts.js";
import { actions } from "./actions.js";
import { members } from "./array.js";
import { jobGoodput } from "./goodput.js";
import { currentIncidents, incidentCards, savedStacks } from "./incidents.js";
import { stateBadge } from "./jobs.js";
import { lanes } from "./lanes.js";
import { jobCharts } from "./metrics.js";
import { output } from "./output.js";
import { explanation, facts, summary } from "./summary.js";

/** The maximum number of ranks in the table. */
const MAX_LISTED_RANKS = 256;
const MIN_SLOW_POLL_INTERVAL = 10_000;

/**
 * @typedef {(latest: () => any, signal: AbortSignal) => Element} LiveTab
 * A tab that polls its own data until `signal` is aborted. `latest` returns the job's current state.
 */

/** @type {[name: string, title: string, live?: LiveTab][]} */
const TABS = [["", "Logs", output], ["charts", "Charts", jobCharts], ["timeline", "Timeline", lanes], ["goodput", "Goodput"], ["incidents", "Incidents"], ["details", "Details"]];

/** The live tab of each visit to the page. @type {WeakMap<AbortSignal, { job: any, element?: Element }>} */
const visits = new WeakMap();

/**
 * Creates a live tab once, and then only gives it the job's new state.
 * @param {LiveTab} create
 * @param {any} job
 * @param {AbortSignal} signal
 */
function liveTab(create, job, signal) {
  const visit = visits.get(signal) ?? { job };
  visits.set(signal, visit);
  visit.job = job;
  return (visit.element ??= create(() => visit.job, signal));
}

/** @param {any} job */
function ranks(job) {
  const { all = 0, shown = [] } = job.ranks ?? {};
  if (all === 0 || job.members) return null;
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const [, , name] of shown) counts.set(name, (counts.get(name) ?? 0) + 1);
  const summary = [...counts].map(([name, many]) => `${count(many)} ${name}`).join(", ");
  const kind = (/** @type {any[]} */ [, , name, ended]) =>
    name === "exited" ? (ended === "code 0" ? "stopped" : "failed") : name === "held" || name === "preparing" ? "starting" : name;
  return [
    el("h2", {}, `Ranks: ${summary}${all > shown.length ? ` (first ${count(shown.length)} of ${count(all)})` : ""}`),
    shown.length > 1 && el("div", { class: "grid", "aria-hidden": "true" }, shown.map((/** @type {any[]} */ rank) =>
      el("span", { class: kind(rank), title: `rank ${rank[0]} on ${rank[1]}: ${rank[2]} ${rank[3]}` }))),
    table("Ranks", [
      ["rank", (rank) => rank[0], "short"],
      ["node", (rank) => el("a", { href: `/nodes?find=${rank[1]}` }, rank[1]), "short"],
      ["state", (rank) => [state(kind(rank), rank[2]), " ", rank[3]]],
      ["CPU time", (rank) => (rank[4] ? duration(rank[4]) : ""), "number wide"],
      ["memory", (rank) => (rank[5] ? bytes(rank[5]) : ""), "number"],
    ], shown.slice(0, MAX_LISTED_RANKS)),
    shown.length > MAX_LISTED_RANKS && el("p", { class: "quiet" }, `Showing the first ${MAX_LISTED_RANKS}. `, el("code", {}, `ff job status ${job.job}`), " lists all."),
  ];
}

/** @param {any} job */
function settings(job) {
  const [least, most] = job.nodes_wanted;
  const each = [
    counted(job.ranks_per_node, "rank"),
    job.gpus_per_node && counted(job.gpus_per_node, "GPU"),
    job.cores_per_node && counted(job.cores_per_node, "core"),
    job.memory_per_node && bytes(job.memory_per_node),
    job.tmp_per_node && `${bytes(job.tmp_per_node)} at /tmp`,
  ].filter(Boolean).join(", ");
  return facts([
    ["Nodes", `${most > least ? `${least} to ${most}` : least}${job.group ? ` in ${job.group}` : ""}, each with ${each}`],
    ["Priority", priorityName(job.priority)],
    ["Time limit", job.time_limit && duration(job.time_limit)],
    ["Submitted", moment(job.submitted)],
    ["Ended", job.ended && moment(job.ended)],
    ["Restarts", job.restarts && `${job.restarts}${job.suspensions ? ` (${count(job.suspensions)} after preemption or suspension)` : ""}`],
    ["Last checkpoint", job.saved[0] && `step ${count(job.saved[0])}${job.saved[1] ? `: ${job.saved[1]}` : ""}`],
    ["Dependent jobs", job.follows.length && job.follows.map((/** @type {string} */ label) => [jobLink(label), " "])],
    ["Working directory", job.folder],
    ["Code snapshot", job.snapshot],
    ["Pinned snapshots", job.pins?.join(", ")],
    ["Commit", job.commit],
    ["Image digest", job.image_digest],
  ]);
}

/** The commands that enter a running job. @param {any} job */
function access(job) {
  const id = shellWord(job.job);
  const forwards = job.ports.map((/** @type {string} */ name) => `ff job forward ${id} ${name}`);
  return [
    el("h2", {}, "Connect"),
    el("pre", { class: "command", id: "connect", tabindex: "0" }, [`ff job exec ${id}`, ...forwards, `ff job ssh --config ${id}`].join("\n")),
  ];
}

/** @param {any} job */
const details = (job) => [
  settings(job),
  el("h2", {}, "Command"),
  el("pre", { class: "command", tabindex: "0" }, job.command.map(shellWord).join(" ")),
  job.script && [el("h2", {}, "Batch script"), el("pre", { class: "command", id: "script", tabindex: "0" }, job.script)],
  job.can_enter && access(job),
  ranks(job),
];

/** @param {any} job */
const incidents = (job) => (job.incidents.length > 0 ? incidentCards(job.incidents) : el("p", {}, "No hang, straggler or crash has been detected."));

/** The job of each visit. A name in the address passes to a newer job with that name. @type {WeakMap<AbortSignal, string>} */
const ids = new WeakMap();

/** @type {WeakMap<AbortSignal, { due: number, data?: any, error?: string }>} */
const slowParts = new WeakMap();

/**
 * The latest reply of an endpoint that is too expensive for each poll. The page does not wait for it.
 * @param {string} endpoint
 * @param {{ name: string, signal: AbortSignal, again: () => void }} place
 */
function slowPart(endpoint, { name, signal, again }) {
  const part = slowParts.get(signal) ?? { due: 0 };
  slowParts.set(signal, part);
  const start = Date.now();
  if (start >= part.due) {
    part.due = Infinity;
    void ask(`/api/jobs/${encodeURIComponent(ids.get(signal) ?? name)}/${endpoint}`, { signal })
      .then((data) => ({ data, error: "" }), (error) => ({ error: error.message }))
      .then((reply) => {
        Object.assign(part, reply, { due: start + MIN_SLOW_POLL_INTERVAL + 5 * (Date.now() - start) });
        if (!signal.aborted) again();
      });
  }
  return part;
}

/** @type {import("./app.js").Page} */
export const job = {
  title: "Job",
  every: 2000,
  load: async ({ name, signal }) => {
    const found = await ask(`/api/jobs/${encodeURIComponent(ids.get(signal) ?? name)}`, { signal });
    ids.set(signal, found.job);
    return found;
  },
  show: (job, place) => {
    document.title = `${job.name} ${job.job} · Firefly`;
    const [selected, , live] = TABS.find(([name]) => name === place.query.get("tab")) ?? TABS[0];
    const head = el("div", {},
      el("div", { class: "title" },
        el("div", { class: "heading" }, el("h1", {}, job.name, " ", el("span", { class: "quiet" }, job.job)), stateBadge(job)),
        actions(job, place)),
      summary(job),
      el("div", {}, !job.members && selected !== "incidents" && incidentCards(currentIncidents(job))),
      el("div", {}, explanation(job)));
    if (job.members) {
      return [head, el("div", {}, members(job, slowPart("results", place), place.query.get("sort") ?? ""), job.incidents.length > 0 && [el("h2", {}, "Incidents"), incidents(job)],
        el("h2", {}, "Goodput"), jobGoodput(job), el("h2", {}, "Details"), details(job))];
    }
    const tabs = el("nav", { class: "tabs", "aria-label": "Job" }, TABS.map(([name, title]) =>
      el("a", { href: location.pathname + query({ tab: name }), "aria-current": name === selected && "page" },
        title, name === "incidents" && job.incidents.length > 0 && ` (${job.incidents.length})`)));
    const content = selected === "goodput" ? jobGoodput : selected === "incidents" ? incidents : details;
    const hasStacks = selected === "incidents" && job.incidents.some((/** @type {any} */ { kind }) => kind === "hang");
    return [head, tabs, live ? liveTab(live, job, place.signal) : el("div", {}, content(job), hasStacks && savedStacks(slowPart("stacks", place)))];
  },
};
