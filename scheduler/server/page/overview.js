// The cluster overview.

import { ago, ask, attention, bar, count, counted, duration, el, jobLink, state, svg, table, withJobLinks } from "./parts.js";

/** The usage categories of a node group, in the API's order. */
const PARTS = /** @type {const} */ ([
  ["runs", "used by running jobs"],
  ["turns", "used by jobs that are starting, suspending or stopping"],
  ["kept", "reserved for the next job"],
  ["free", "free"],
  ["aside", "on cordoned nodes"],
  ["away", "on lost nodes"],
]);

/** @param {any} pool */
function poolOf(pool) {
  const all = pool.parts.reduce((/** @type {number} */ sum, /** @type {number} */ part) => sum + part, 0);
  const share = (/** @type {number} */ part) => (all ? `${Math.round((100 * part) / all)} %` : "");
  const legend = PARTS.map(([kind, what], i) => pool.parts[i] > 0 &&
    el("li", {}, svg("svg", { viewBox: "0 0 1 1", "aria-hidden": "true" }, svg("rect", { class: kind, width: 1, height: 1 })),
      `${count(pool.parts[i])} ${what} `, el("span", { class: "quiet" }, share(pool.parts[i]))));
  const next = pool.next;
  return el("section", { class: "pool" },
    el("h3", {}, pool.group || "Nodes without a group", " ",
      el("span", { class: "quiet" }, `${counted(all, pool.unit.replace(/s$/, ""))} on ${counted(pool.nodes, "node")}, ${count(pool.ready)} in service`)),
    bar(`${pool.group || "Nodes"}: ${PARTS.map(([, what], i) => `${pool.parts[i]} ${what}`).join(", ")}`,
      PARTS.map(([kind], i) => [kind, pool.parts[i]])),
    el("ul", { class: "legend" }, legend),
    (pool.idle.length > 0 || next) && el("ul", { class: "because" },
      pool.idle.map((/** @type {string} */ line) => el("li", {}, withJobLinks(line))),
      next && el("li", {}, "Next in the queue is ", next.seen ? jobLink(next.job) : next.job,
        ` on ${counted(next.nodes, "node")}. It is waiting for `, withJobLinks(next.waits_for || "its turn"), ".")));
}

/** @type {import("./app.js").Page} */
export const overview = {
  title: "Overview",
  every: 3000,
  load: async ({ signal }) => Object.assign({}, ...await Promise.all([ask("/api/overview", { signal }), ask("/api/health", { signal })])),
  show: (site, place) => {
    const tile = (/** @type {string} */ address, /** @type {number} */ number, /** @type {string} */ what) =>
      el("li", {}, el("a", { href: address }, el("strong", {}, count(number)), place.me.only_own ? `of yours ${what}` : what));
    const problems = [...site.stalled.map((/** @type {any} */ job) => ({ ...job, kind: "stalled" })),
      ...site.failed.map((/** @type {any} */ job) => ({ ...job, kind: "failed" }))];
    return [
      el("h1", {}, "Overview"),
      attention(site.problems),
      el("ul", { class: "tiles" },
        tile("/jobs?state=running", site.jobs.running, "running"),
        tile("/queue", site.jobs.waiting, "waiting"),
        tile("/jobs?state=ended", site.jobs.ended, "finished")),
      el("h2", {}, "Utilization"),
      site.pools.length ? site.pools.map(poolOf) : el("p", {}, "No node has joined yet. Start an agent with ", el("code", {}, "ff serve"), "."),
      problems.length > 0 && [
        el("h2", {}, "Failed and stalled jobs"),
        table("Failed and stalled jobs", [
          ["job", (job) => jobLink(job.job), "short"],
          ["name", (job) => job.name, "name"],
          ["state", (job) => (job.kind === "failed" ? state("failed") : state("lost", job.kind)), "short"],
          ["reason", (job) => job.why],
          ["time", (job) => ago(job.at), "short wide"],
        ], problems)],
      site.slow.length > 0 && [
        el("h2", {}, "Slow nodes"),
        table("Slow nodes", [
          ["node", (node) => el("a", { href: `/nodes?find=${node.node}` }, node.node), "short"],
          ["host", (node) => node.host, "wide"],
          ["evidence", (node) => node.slow],
        ], site.slow)],
      site.broken.length > 0 && [
        el("h2", {}, "Unavailable nodes"),
        table("Unavailable nodes", [
          ["node", (node) => el("a", { href: `/nodes?find=${node.node}` }, node.node), "short"],
          ["host", (node) => node.host, "wide"],
          ["state", (node) => state(node.state), "short"],
          ["reason", (node) => node.reason || (node.silent > 0 ? `no heartbeat for ${duration(node.silent)}` : "")],
        ], site.broken),
        el("p", {}, el("a", { href: "/nodes?state=lost" }, "All lost nodes"), " · ",
          el("a", { href: "/nodes?state=cordoned" }, "All cordoned nodes"))],
    ];
  },
};
