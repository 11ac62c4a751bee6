// A job's incidents: hangs, stragglers and crashes, with the suspected rank, its source line and the cause.

import { ago, count, duration, el, jobLink, state } from "./parts.js";

/** @type {Record<string, string>} */
const TITLES = { "idle-gpus": "idle GPUs", "non-finite": "non-finite values" };

/** @param {string} kind @param {boolean} isOngoing */
const badge = (kind, isOngoing) =>
  state(isOngoing || kind === "crash" ? "lost" : "stopped", `${TITLES[kind] ?? kind}${isOngoing ? ", ongoing" : ""}`);

/** The marks of a job in a list. @param {any} job */
export const incidentMarks = (job) => job.incident_kinds.map((/** @type {[string, boolean]} */ [kind, isOngoing]) =>
  el("div", {}, el("a", { class: "mark", href: `/jobs/${encodeURIComponent(job.id)}?tab=incidents` }, badge(kind, isOngoing))));

/** @param {any} incident */
function card(incident) {
  const { kind, ongoing, began, ended, rank, node, step, cause, location, slowdown, lost } = incident;
  /** @type {[string, import("./parts.js").Child][]} */
  const facts = [
    ["Job", incident.job && jobLink(incident.job)],
    ["Rank", rank === null ? "unknown" : String(rank)],
    ["Node", node && el("a", { href: `/nodes?find=${node}` }, node)],
    ["Cause", cause],
    ["Source line", location && el("code", {}, location)],
    ["Stacks", kind === "hang" && ongoing && !incident.job && el("a", { href: `${window.location.pathname}?tab=incidents` }, "saved")],
    ["Slowdown", slowdown > 0 && `${Math.round(100 * slowdown)} %`],
    ["Step", step !== null && count(step)],
    ["Began", ago(began)],
    ["Duration", !ongoing && ended - began >= 1000 && kind !== "crash" && duration(ended - began)],
    ["Lost time", lost >= 1000 && duration(lost)],
  ];
  return el("section", { class: "explained incident" },
    el("h2", {}, badge(kind, ongoing), " ", el("span", { class: "quiet" }, `in attempt ${incident.attempt}`)),
    el("dl", { class: "facts" }, facts.filter(([, value]) => value).map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value)))),
    incident.lines.map((/** @type {string} */ line) => el("p", {}, line)));
}

/** The incidents that explain the job's present state. @param {any} job @returns {any[]} */
export const currentIncidents = (job) => job.incidents.filter((/** @type {any} */ incident) =>
  incident.ongoing || (job.state === "failed" && incident.attempt === job.attempt && incident.kind === "crash"));

/** @param {any[]} incidents */
export const incidentCards = (incidents) => incidents.map(card);

/** @param {{ data?: any, error?: string }} stacks */
export const savedStacks = ({ data, error }) => el("section", { id: "stacks" },
  el("h2", {}, "Stacks at the latest hang"),
  el("p", { class: "quiet" }, error || (data && `Attempt ${data.attempt}. The innermost call is first.`)),
  data?.groups.map((/** @type {any} */ { ranks, program, frames }) => [
    el("p", {}, `${program} in rank ${[...new Set(ranks)].join(", ")}`),
    frames.length > 0 && el("pre", { class: "command", tabindex: "0" }, frames.join("\n"))]));
