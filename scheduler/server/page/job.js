// The page of one job or array: status, explanation, timeline and output.

import { ago, ask, showDialog, bar, bytes, count, counted, duration, el, jobLink, moment, ApiError, state, confirmAction, svg, table } from "./parts.js";
import { stateBadge } from "./jobs.js";
import { lanes } from "./lanes.js";
import { output } from "./output.js";

const ENDED = ["succeeded", "failed", "stopped"];
/** The maximum number of ranks in the table. */
const MAX_LISTED_RANKS = 256;

/**
 * The buttons for the actions that the job's state allows.
 * @param {any} job
 * @param {import("./app.js").PageContext} place
 */
function actions(job, place) {
  const states = job.parts.length ? job.parts.map((/** @type {[string]} */ [name]) => name) : [job.state];
  const some = (/** @type {string[]} */ ...wanted) => states.some((/** @type {string} */ name) => wanted.includes(name));
  const act = (/** @type {string} */ verb, /** @type {object} */ send) => async () => {
    const said = /** @type {HTMLElement} */ (document.getElementById("said"));
    try {
      await ask(`/api/jobs/${encodeURIComponent(job.job)}/${verb}`, { send });
      said.textContent = "";
    } catch (error) {
      said.textContent = error instanceof ApiError ? error.message : String(error);
    }
    place.again();
  };
  const stop = async () => {
    const saved = job.saved[0] > 0 ? ` Progress since the checkpoint at step ${job.saved[0]} will be lost.` : "";
    const busy = some("running", "starting", "suspending");
    const what = busy ? `The job's processes will be terminated, and it will not restart.${saved}` : "The job will be removed from the queue.";
    const reason = await confirmAction(`Stop ${job.name} (${job.job})?`, what, "Stop job");
    if (reason !== null) await act("stop", { reason })();
  };
  const rank = async () => {
    const field = el("input", { name: "priority", type: "number", required: true, value: job.priority });
    const said = await showDialog(`Priority of ${job.name} (${job.job})`, el("label", {}, "Priority (higher runs first)", field), "Set priority", "main");
    if (said) await act("priority", { priority: Number(said.priority) })();
  };
  // An idempotency key, so that repeated clicks submit only one job.
  const key = `page ${job.job} ${Math.random()}`;
  const again = async () => {
    const said = /** @type {HTMLElement} */ (document.getElementById("said"));
    try {
      const { job: fresh } = await ask(`/api/jobs/${encodeURIComponent(job.job)}/again`, { send: { key } });
      said.replaceChildren("Submitted as ", jobLink(fresh), ".");
    } catch (error) {
      said.textContent = error instanceof ApiError ? error.message : String(error);
    }
  };
  const over = states.every((/** @type {string} */ name) => ENDED.includes(name));
  return el("div", {},
    el("div", { class: "tools" },
      some("held") && el("button", { class: "main", onclick: act("resume", {}) }, "Resume"),
      job.suspendable && some("running") && el("button", { onclick: act("suspend", {}), title: "Save a checkpoint, release the nodes and hold the job until it is resumed" }, "Suspend"),
      some("pending") && el("button", { onclick: act("hold", {}), title: "Keep the job from starting until it is resumed" }, "Hold"),
      some("pending", "held") && el("button", { onclick: rank }, "Priority …"),
      over && el("button", { onclick: again, title: "Submit a new job with the same settings" }, "Run again"),
      !over && !states.every((/** @type {string} */ name) => name === "stopping") && el("button", { class: "ends", onclick: stop }, "Stop …")),
    el("p", { id: "said", class: "bad", role: "alert", "data-own": true }));
}

/**
 * The timeline from submission to the job's end, or to now.
 * @param {any} job
 */
function timeline(job) {
  const end = job.ended || job.now;
  /** @type {[string, number][]} */
  const parts = [];
  let at = job.submitted;
  const until = (/** @type {number} */ time, /** @type {string} */ kind) => {
    if (time > at) parts.push([kind, time - at]);
    at = Math.max(at, time);
  };
  for (const attempt of job.attempts) {
    until(attempt.placed, "kept");
    until(attempt.running || attempt.ended || end, "turns");
    if (attempt.running) until(attempt.ended || end, "runs");
  }
  until(end, ENDED.includes(job.state) ? "free" : "kept");
  const sum = (/** @type {string} */ kind) => parts.filter(([name]) => name === kind).reduce((all, [, ms]) => all + ms, 0);
  const words = /** @type {const} */ ([["kept", "waiting"], ["turns", "starting"], ["runs", "running"]]);
  const text = words.filter(([kind]) => sum(kind) >= 1000).map(([kind, word]) => [kind, `${word} ${duration(sum(kind))}`]);
  const ran = (/** @type {any} */ attempt) => (attempt.running ? duration((attempt.ended || end) - attempt.running) : "");
  return [
    el("h2", {}, "Timeline"),
    bar(`Timeline: ${text.map(([, what]) => what).join(", ")}`, parts),
    el("ul", { class: "legend" }, text.map(([kind, what]) =>
      el("li", {}, svg("svg", { viewBox: "0 0 1 1", "aria-hidden": "true" }, svg("rect", { class: kind, width: 1, height: 1 })), what))),
    job.attempts.length > 0 && table("Attempts", [
      ["attempt", (attempt) => attempt.number, "short"],
      ["started", (attempt) => el("time", { datetime: new Date(attempt.placed).toISOString() }, moment(attempt.placed)), "short wide"],
      ["run time", ran, "short"],
      ["nodes", (attempt) => attempt.nodes || "", "number"],
      ["step", (attempt) => (attempt.step ? count(attempt.step) : ""), "number wide"],
      ["outcome", (attempt) => attempt.why || (attempt.suspend ? `suspending: ${attempt.suspend}` : attempt.gives_way ? "on idle nodes: can be preempted at any time" : "")],
    ], [...job.attempts].reverse()),
  ];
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
    el("details", {},
      el("summary", {}, "Placement and resource usage"),
      table("Ranks", [
        ["rank", (rank) => rank[0], "short"],
        ["node", (rank) => el("a", { href: `/nodes?find=${rank[1]}` }, rank[1]), "short"],
        ["state", (rank) => [state(kind(rank), rank[2]), " ", rank[3]]],
        ["CPU time", (rank) => (rank[4] ? duration(rank[4]) : ""), "number wide"],
        ["memory", (rank) => (rank[5] ? bytes(rank[5]) : ""), "number"],
      ], shown.slice(0, MAX_LISTED_RANKS)),
      shown.length > MAX_LISTED_RANKS && el("p", { class: "quiet" }, `Showing the first ${MAX_LISTED_RANKS}. `, el("code", {}, `ff job status ${job.job}`), " lists all.")),
  ];
}

/** @param {any} job */
function explained(job) {
  const { lines, change, latest } = job.explained;
  const waits = !ENDED.includes(job.state) && job.waits_for;
  // Omit what the timeline and the title already show.
  const all = [...job.stalls, ...lines.filter((/** @type {string} */ line) => !/^attempt \d+ ended: /.test(line))];
  if (all.length === 0 || (job.state === "running" && all.length === 1 && !job.stalls.length)) return null;
  const title = waits ? "Pending reason" : job.stalls.length ? "Stalled" : ENDED.includes(job.state) ? "Result" : "Status";
  return el("section", { class: "explained" },
    el("h2", {}, title),
    waits && change && el("p", {}, el("strong", {}, "To start it: "), change, latest ? ` It starts within ${duration(latest)}.` : ""),
    el("ul", { class: "because" }, all.map((/** @type {string} */ line) => el("li", {}, line))));
}

/** @param {any} job */
function facts(job) {
  const [least, most] = job.nodes_wanted;
  const each = [
    counted(job.ranks_per_node, "rank"),
    job.gpus_per_node && counted(job.gpus_per_node, "GPU"),
    job.cores_per_node && counted(job.cores_per_node, "core"),
    job.memory_per_node && bytes(job.memory_per_node),
    job.tmp_per_node && `${bytes(job.tmp_per_node)} at /tmp`,
  ].filter(Boolean).join(", ");
  /** @type {[string, import("./parts.js").Child][]} */
  const all = [
    ["User", job.user],
    ["Nodes", `${most > least ? `${least} to ${most}` : least}${job.group ? ` in ${job.group}` : ""}, each with ${each}`],
    ["Submitted", ago(job.submitted)],
    ["Ended", ago(job.ended)],
    ["Priority", job.priority],
    ["Time limit", job.time_limit && duration(job.time_limit)],
    ["Restarts", job.restarts && `${job.restarts}${job.suspensions ? ` (${count(job.suspensions)} after preemption or suspension)` : ""}`],
    ["Last checkpoint", job.saved[0] && `step ${count(job.saved[0])}${job.saved[1] ? `: ${job.saved[1]}` : ""}`],
    ["Dependent jobs", job.follows.length && job.follows.map((/** @type {string} */ label) => [jobLink(label), " "])],
    ["Working directory", job.folder],
  ];
  return el("dl", { class: "facts" }, all.filter(([, value]) => value).map(([name, value]) =>
    el("div", {}, el("dt", {}, name), el("dd", {}, value))));
}

/** @type {import("./app.js").Page} */
export const job = {
  title: "Job",
  every: 2000,
  load: ({ name, signal }) => ask(`/api/jobs/${encodeURIComponent(name)}`, { signal }),
  show: (job, place) => {
    document.title = `${job.name} ${job.job} · Firefly`;
    return [
      el("div", { class: "title" },
        el("div", {}, el("h1", {}, job.name, " ", el("span", { class: "quiet" }, job.job)), el("div", {}, stateBadge(job))),
        actions(job, place)),
      explained(job),
      facts(job),
      el("code", { class: "command", tabindex: "0", "aria-label": "Command" }, job.command.join(" ")),
      job.members && [
        el("h2", {}, "Array jobs"),
        table("Jobs of the array", [
          ["job", ([label]) => jobLink(label), "short"],
          ["state", ([, name]) => state(name), "short"],
          ["reason", ([, , why]) => why],
        ], job.members),
        job.parts.reduce((/** @type {number} */ sum, /** @type {[string, number]} */ [, jobs]) => sum + jobs, 0) > job.members.length &&
          el("p", { class: "quiet" }, `Showing the first ${count(job.members.length)}.`)],
      !job.members && timeline(job),
      !job.members && job.attempts.length > 0 && lanes(job, place.signal),
      ranks(job),
      !job.members && output(job, place.signal),
    ];
  },
};
