// The list of jobs.

import { ago, ask, choices, count, duration, el, searchField, jobLink, pager, query, state, table } from "./parts.js";

const KINDS = /** @type {const} */ ([["", "active"], ["running", "running"], ["waiting", "waiting"], ["ended", "finished"], ["all", "all"]]);

/**
 * A job's state, or an array's job counts by state.
 * @param {any} job
 */
export const stateBadge = (job) => job.parts.length === 0
  ? state(job.state)
  : job.parts.map((/** @type {[string, number]} */ [name, jobs]) => el("div", {}, state(name, `${count(jobs)} ${name}`)));

/**
 * How long a job has been running or waiting.
 * @param {any} job
 */
export function lasted(job) {
  if (job.ended) return ago(job.ended);
  return duration(Date.now() - (job.running || job.submitted));
}

/** @type {import("./app.js").Page} */
export const jobs = {
  title: "Jobs",
  every: 3000,
  load: ({ query: asked, signal }) =>
    ask(`/api/jobs${query({ find: asked.get("find"), state: asked.get("state"), from: asked.get("from") })}`, { signal }),
  show: (list, { query: asked, me, narrow }) => {
    const find = asked.get("find") ?? "";
    const kind = asked.get("state") ?? "";
    const { running, waiting, ended } = list.counts;
    const many = { "": running + waiting, running, waiting, ended, all: running + waiting + ended };
    return [
      el("h1", {}, me.only_own ? "Your jobs" : "Jobs"),
      el("div", { class: "tools" },
        searchField("Search by name, user, group or state", find, (text) => narrow(`/jobs${query({ find: text, state: new URLSearchParams(location.search).get("state") })}`)),
        choices("State", KINDS.map(([name, text]) =>
          [`${text} ${count(many[name])}`, `/jobs${query({ find, state: name })}`, name === kind]))),
      list.jobs.length === 0
        ? el("p", {}, find ? "No jobs match." : "No jobs. ", !find && el("code", {}, "ff run -- COMMAND"), !find && " starts one.")
        : table("Jobs", [
          ["job", (job) => jobLink(job.id, job.job), "short wide"],
          ["name", (job) => [jobLink(job.id, job.name), el("span", { class: "quiet narrow" }, job.job)], "name"],
          ["user", (job) => job.user, "wide"],
          ["state", stateBadge, "short"],
          ["nodes", (job) => count(job.nodes), "number"],
          ["GPUs", (job) => (job.gpus ? count(job.gpus) : ""), "number wide"],
          ["time", lasted, "short wide"],
          ["reason", (job) => job.why, "wide"],
        ], list.jobs),
      pager(list, (from) => `/jobs${query({ find, state: kind, from })}`),
    ];
  },
};
