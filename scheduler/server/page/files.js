// The file system page: disk space, replication health and I/O rates.

import { ask, attention, bar, bytes, count, counted, duration, el, jobLink, state, table } from "./parts.js";

/** The counters of the previous poll. @type {{ at: number, counts: Map<string, number[]> }} */
let before = { at: 0, counts: new Map() };

/**
 * Each server's rates per second since the previous poll.
 * @param {[name: string, counts: number[]][]} all
 * @returns {(name: string) => number[]}
 */
function rates(all) {
  const now = { at: performance.now(), counts: new Map(all) };
  const seconds = (now.at - before.at) / 1000;
  const then = before.counts;
  before = now;
  return (name) => {
    const counts = now.counts.get(name) ?? [];
    // A restarted server's counters start from zero.
    return counts.map((value, i) => Math.max(0, value - (then.get(name)?.[i] ?? value)) / seconds);
  };
}

/** @param {number} rate */
const speed = (rate) => (rate >= 1 ? `${bytes(rate)}/s` : "");

/**
 * @param {{ whole: number, degraded: number, down: number }} chains
 * @param {boolean} isRedundant Whether all data survive the loss of a disk.
 * @param {boolean} isClear Whether the cluster has been checked, and the page shows no warning.
 */
function health({ whole, degraded, down }, isRedundant, isClear) {
  if (down > 0) return el("p", {}, state("failed", `${count(down)} of ${count(whole + degraded + down)} chains are unavailable`), " Their storage servers are offline. Run `ff fs target ls` to list them.");
  if (degraded > 0) return el("p", {}, state("suspending", `${count(degraded)} of ${count(whole + degraded)} chains are degraded`), " All data is readable, and the missing replicas are being rebuilt.");
  if (!isRedundant) return el("p", {}, state("suspending", "no redundancy"), " All data is readable, but some of it is stored on only one disk.");
  return isClear && el("p", {}, state("succeeded", "healthy: all data is fully replicated"));
}

/** @type {import("./app.js").Page} */
export const files = {
  title: "Files",
  every: 2000,
  load: async ({ signal }) => Object.assign({}, ...await Promise.all([ask("/api/files", { signal }), ask("/api/health", { signal })])),
  show: ({ volume: summary, jobs, problems, damaged }) => {
    if (!summary) return [el("h1", {}, "Files"), el("p", {}, "No file system is configured. Set ", el("code", {}, "manager"), " in the scheduler's configuration.")];
    const all = summary.used + summary.free;
    const percent = all ? Math.round((100 * summary.used) / all) : 0;
    const rate = rates(summary.servers.map((/** @type {any} */ server) => [server.node, server.counts]));
    // These figures are newer than the problems.
    const isClear = problems?.length === 0 && summary.blocked.length === 0 && summary.redundancy.misplaced === 0 &&
      summary.disks.every((/** @type {any} */ disk) => ["up", "draining"].includes(disk.state) && !disk.low_on_space);
    return [
      el("h1", {}, "Files"),
      el("p", {}, el("strong", {}, `${bytes(summary.used)} used, ${bytes(summary.free)} free`), " ", el("span", { class: "quiet" }, `${percent} % full, ${counted(summary.copies, "replica")}`)),
      bar(`${percent} % full`, [["runs", summary.used], ["free", summary.free]]),
      health(summary.chains, Boolean(summary.redundancy.survives), isClear),
      attention(problems),
      damaged.length > 0 && el("section", {}, el("h2", {}, "Damaged files"), el("ul", { class: "because" }, damaged.map((/** @type {string} */ line) => el("li", {}, line)))),
      el("p", {}, summary.redundancy.survives ? `The data survive the loss of any one ${summary.redundancy.survives}.` : "Some data would not survive the loss of one disk.",
        summary.redundancy.misplaced > 0 && ` Replicas share a host, rack or zone needlessly in ${counted(summary.redundancy.misplaced, "chain")}. Run \`ff fs rebalance\`.`),
      summary.blocked.length > 0 && el("ul", { class: "because" }, summary.blocked.map((/** @type {string} */ line) => el("li", {}, line))),
      el("h2", {}, "Top jobs by I/O"),
      jobs.length === 0 ? el("p", { class: "quiet" }, "No running job has done significant I/O.") : table("Top jobs by I/O", [
        ["job", (job) => jobLink(job.job), "short"],
        ["name", (job) => job.name, "name"],
        ["user", (job) => job.user, "wide"],
        ["reads", (job) => speed(job.reads), "number"],
        ["writes", (job) => speed(job.writes), "number"],
        ["total", (job) => `${bytes(job.read)} read, ${bytes(job.written)} written`, "wide"],
      ], jobs),
      jobs.length > 0 && el("p", { class: "quiet" }, "These figures include all I/O of the jobs' processes, on any file system."),
      el("h2", {}, "Disks"),
      table("Disks", [
        ["disk", (disk) => `n${disk.node}`, "short"],
        ["host", (disk) => disk.host, "short"],
        ["rack", (disk) => [disk.zone, disk.rack].filter(Boolean).join("/"), "short wide"],
        ["path", (disk) => disk.path, "name wide"],
        ["state", (disk) => state(disk.state === "up" ? "running" : disk.state === "draining" ? "suspending" : "failed", disk.state), "short"],
        ["used", (disk) => bytes(disk.used_bytes), "number"],
        ["free", (disk) => (disk.free_bytes === null ? "" : bytes(disk.free_bytes)), "number"],
        ["reason", (disk) => disk.reason || (disk.low_on_space ? "low on space: new files avoid it" : "")],
      ], summary.disks),
      el("h2", {}, "Servers"),
      el("p", { class: "quiet" }, "File servers and compute nodes are numbered separately."),
      table("Servers", [
        ["server", (server) => server.node, "short"],
        ["role", (server) => (server.role === "names" ? "metadata" : "storage"), "short wide"],
        ["state", (server) => (!server.alive ? state("lost") : server.draining ? state("suspending", "draining") : state("running", "serving")), "short"],
        ["used", (server) => (server.holds ? bytes(server.holds) : ""), "number"],
        ["requests", (server) => `${count(Math.round(rate(server.node)[0] || 0))}/s`, "number"],
        ["received", (server) => speed(rate(server.node)[2]), "number wide"],
        ["sent", (server) => speed(rate(server.node)[3]), "number wide"],
        ["reason", (server) => (server.alive ? "" : `no heartbeat for ${duration(server.silent)}`)],
      ], summary.servers),
    ];
  },
};
