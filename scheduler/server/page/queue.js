// The queue, with controls to reorder one user's jobs.

import { ask, count, duration, el, expectedStart, jobLink, ownerChoices, pager, priorityName, query, ApiError, state, table, withJobLinks } from "./parts.js";

/**
 * Another user's job has no page that this user could open.
 * @param {any} job
 * @param {string} text
 */
const link = (job, text) => (job.redacted ? text : jobLink(job.id, text));

/**
 * Moves a job before another one of its owner.
 * @param {import("./app.js").PageContext} place
 * @param {string} job
 * @param {string | null} before
 */
const move = (place, job, before) => async () => {
  const said = /** @type {HTMLElement} */ (document.getElementById("said"));
  try {
    await ask(`/api/jobs/${job}/place`, { send: { before } });
    said.textContent = `${job} was moved.`;
  } catch (error) {
    said.textContent = error instanceof ApiError ? error.message : String(error);
  }
  place.again();
};

/**
 * @param {any} group
 * @param {import("./app.js").PageContext} place
 */
function line(group, place) {
  const jobs = group.jobs.map((/** @type {[number, any]} */ [, job]) => job);
  // A user's own order applies among jobs of equal priority.
  const peers = (/** @type {any} */ job) => jobs.filter((/** @type {any} */ other) => other.user === job.user && other.priority === job.priority);
  const arrows = (/** @type {[number, any]} */ [, job]) => {
    const own = peers(job);
    const at = own.indexOf(job);
    if (own.length < 2 || (job.user !== place.me.user && place.me.only_own)) return null;
    const arrow = (/** @type {string} */ sign, /** @type {string} */ where, /** @type {boolean} */ can, /** @type {string | null} */ before) =>
      el("button", { class: "small", disabled: !can, "aria-label": `Move ${job.name} (${job.id}) ${where}`, onclick: move(place, job.id, before) }, sign);
    return [arrow("↑", "up", at > 0, own[at - 1]?.id), " ", arrow("↓", "down", at < own.length - 1, own[at + 2]?.id ?? null)];
  };
  return [
    el("h2", {}, group.group || "Nodes without a group", " ", el("span", { class: "quiet" }, `${count(group.waiting)} waiting`)),
    table(`Queue of ${group.group || "nodes without a group"}`, [
      ["position", ([at]) => at && count(at), "short widest"],
      ["job", ([, job]) => link(job, job.job), "short wide"],
      ["name", ([, job]) => link(job, job.name), "name"],
      ["user", ([, job]) => job.user, "wide"],
      ["nodes", ([, job]) => count(job.nodes), "number wide"],
      ["GPUs", ([, job]) => count(job.gpus), "number"],
      ["priority", ([, job]) => priorityName(job.priority), "short widest"],
      ["wait time", ([, job]) => duration(Date.now() - job.submitted), "short widest"],
      ["expected start", ([, , start]) => expectedStart(start), "short"],
      ["waiting for", ([, job]) => withJobLinks(job.why), "wide"],
      ["", arrows, "short"],
    ], group.jobs),
  ];
}

/** @type {import("./app.js").Page} */
export const queue = {
  title: "Queue",
  every: 3000,
  load: ({ query: asked, signal }) => ask(`/api/queue${query(Object.fromEntries(asked))}`, { signal }),
  show: (found, place) => [
    el("h1", {}, "Queue"),
    el("p", { class: "quiet" },
      "Jobs start in this order if no other job is submitted, and each runs until its time limit. ",
      "A job without a position cannot start yet, or is too far back. Use the arrows to reorder one user's jobs."),
    el("div", { class: "tools" }, ownerChoices()),
    el("p", { id: "said", role: "status", "data-own": true }),
    found.groups.length === 0 && el("p", {}, "No jobs are waiting for resources."),
    found.groups.map((/** @type {any} */ group) => line(group, place)),
    found.others.length > 0 && [
      el("h2", {}, "Held and blocked jobs ", el("span", { class: "quiet" }, count(found.others_found))),
      table("Held and blocked jobs", [
        ["job", (job) => link(job, job.job), "short wide"],
        ["name", (job) => link(job, job.name), "name"],
        ["user", (job) => job.user, "wide"],
        ["state", (job) => state(job.state), "short"],
        ["GPUs", (job) => count(job.gpus), "number wide"],
        ["waiting for", (job) => withJobLinks(job.why)],
      ], found.others)],
    pager({ ...found, found: Math.max(found.others_found, ...found.groups.map((/** @type {any} */ group) => group.found)) }),
  ],
};
