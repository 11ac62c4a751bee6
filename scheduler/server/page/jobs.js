// The list of jobs.

import { ago, ask, bytes, choices, count, duration, el, searchField, jobLink, ownerChoices, pager, query, state, table, withJobLinks, withQuery } from "./parts.js";
import { incidentMarks } from "./incidents.js";

const KINDS = /** @type {const} */ ([["", "active"], ["running", "running"], ["waiting", "waiting"], ["ended", "finished"], ["failed", "failed"], ["all", "all"]]);
const PERIODS = /** @type {const} */ ([["", "any time"], ["1", "last hour"], ["24", "last 24 h"], ["168", "last 7 days"]]);

/** The jobs that are selected for comparison. The selection outlasts changes of the filters. @type {Set<string>} */
const selected = new Set();

/**
 * A job's state, or an array's job counts by state.
 * @param {any} job
 */
export const stateBadge = (job) => job.parts.length === 0
  ? state(job.state)
  : job.parts.map((/** @type {[string, number]} */ [name, jobs]) => el("div", {}, state(name, `${count(jobs)} ${name}`)));

/** The measured use of a job's latest attempt. @param {any} job */
function usage(job) {
  const { cores = null, memory = 0, gpu_percent: gpuPercent = null } = job.usage ?? {};
  return [gpuPercent !== null && `GPU ${Math.round(gpuPercent)} %`, cores !== null && `${cores.toFixed(1)} cores`, memory && bytes(memory)].filter(Boolean).join(", ");
}

/** @type {import("./app.js").Page} */
export const jobs = {
  title: "Jobs",
  every: 3000,
  load: ({ query: asked, signal }) => ask(`/api/jobs${query(Object.fromEntries(asked))}`, { signal }),
  show: (list, { query: asked, me, narrow, again }) => {
    const { running, waiting, ended, failed } = list.counts;
    const many = { "": running + waiting, running, waiting, ended, failed, all: running + waiting + ended };
    const hasCharts = (/** @type {any} */ job) => job.parts.length === 0 && job.run_time > 0;
    const checkbox = (/** @type {any} */ job) => hasCharts(job) && el("input", {
      type: "checkbox", "aria-label": `Compare ${job.name} (${job.job})`, checked: selected.has(job.job),
      onchange: () => {
        if (!selected.delete(job.job)) selected.add(job.job);
        again();
      },
    });
    const isFiltered = ["find", "state", "mine", "hours"].some((name) => asked.has(name));
    return [
      el("h1", {}, me.only_own ? "Your jobs" : "Jobs"),
      el("div", { class: "tools" },
        searchField("Search by name, user, group or state", asked.get("find") ?? "", (text) => narrow(withQuery({ find: text }))),
        choices("State", "state", KINDS.map(([name, text]) => [name, `${text} ${count(many[name])}`]))),
      el("div", { class: "tools" },
        ownerChoices(),
        choices("Submitted or finished", "hours", PERIODS),
        selected.size > 0 && el("a", { href: `/compare${query({ jobs: [...selected].join(" ") })}` }, `Compare ${[...selected].join(", ")}`)),
      list.jobs.length === 0
        ? el("p", {}, isFiltered ? (many.all > 0 ? ["No jobs in this state match. ", el("a", { href: withQuery({ state: "all" }) }, "Show the others.")] : "No jobs match.") : ["No active jobs. ", el("code", {}, "ff run -- COMMAND"), " starts one."])
        : table("Jobs", [
          ["", checkbox, "short wide"],
          ["job", (job) => jobLink(job.id, job.job), "short wide", "-job"],
          ["name", (job) => [jobLink(job.id, job.name), el("span", { class: "quiet narrow" }, job.job), job.image && el("div", { class: "quiet" }, job.image)], "name", "name"],
          ["user", (job) => job.user, "short wide", "user"],
          ["state", (job) => [stateBadge(job), incidentMarks(job)], "short", "state"],
          ["nodes", (job) => count(job.nodes), "number widest", "-nodes"],
          ["GPUs", (job) => (job.gpus ? count(job.gpus) : ""), "number wide", "-gpus"],
          ["use", usage, "short widest"],
          ["submitted", (job) => ago(job.submitted), "short wide", "-submitted"],
          ["run time", (job) => (job.run_time ? duration(job.run_time) : ""), "short", "-run_time"],
          ...(list.jobs.some((/** @type {any} */ job) => job.ended)
            ? [/** @type {import("./parts.js").Column} */ (["finished", (/** @type {any} */ job) => ago(job.ended), "short widest", "-ended"])] : []),
          ["reason", (job) => job.state !== "succeeded" && withJobLinks(job.waits_for ? `waits for ${job.waits_for}` : job.why), "wide"],
          ["", (job) => hasCharts(job) && el("a", { href: `/jobs/${encodeURIComponent(job.job)}?tab=charts`, "aria-label": `Charts of ${job.name} (${job.job})` }, "charts"), "short widest"],
        ], list.jobs),
      pager(list),
    ];
  },
};
