// The usage report and the audit log.

import { ago, ask, bar, choices, count, el, searchField, jobLink, query, table } from "./parts.js";
import { PERIODS, goodputText } from "./goodput.js";

// The credentials that have a fixed token ID in the audit log.
/** @type {Record<number, string>} */
const CREDENTIALS = { 0: "the cluster secret", 4294967293: "a Unix account", 4294967294: "a node key", 4294967295: "a job token" };

const BY = /** @type {const} */ ([["user", "user"], ["account", "account"], ["gpu-type", "GPU type"], ["group", "node group"], ["job", "job"], ["day", "day"]]);
const HOUR = 3_600_000;

/** @param {number} ms */
const hours = (ms) => (ms ? (ms / HOUR).toLocaleString("en", ms < HOUR ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: ms < 100 * HOUR ? 1 : 0 }) : "");

/** @type {import("./app.js").Page} */
export const accounts = {
  title: "Usage",
  every: 30_000,
  load: ({ query: asked, signal }) => ask(`/api/accounts${query({ by: asked.get("by"), days: asked.get("days") })}`, { signal }),
  show: ({ by, days, lines, found, all }) => {
    // Compare by GPU hours if any were used, and otherwise by rank hours.
    const what = all[0] > 0 ? 2 : 4;
    const total = ["", "", ...all];
    const key = (/** @type {any[]} */ line) => {
      if (line === total) return el("strong", {}, "total");
      if (by === "day") return new Date(line[0] * 24 * HOUR).toISOString().slice(0, 10);
      if (by === "job" && line[0]) return [jobLink(line[0]), " ", line[1]];
      return line[0] || line[1] || el("span", { class: "quiet" }, "unnamed");
    };
    const share = (/** @type {any[]} */ line) => bar(`${hours(line[what]) || 0} of ${hours(all[what - 2]) || 0} hours`,
      [["runs", line[what]], ["free", all[what - 2] - line[what]]], "thin");
    return [
      el("h1", {}, "Usage"),
      el("p", { class: "quiet" }, "Allocated resources multiplied by run time. Days are in UTC."),
      el("div", { class: "tools" },
        choices("Group by", "by", BY, by),
        choices("Period", "days", PERIODS, days)),
      lines.length === 0 ? el("p", {}, "No usage in this period.") : table("Usage", [
        [by === "gpu-type" ? "GPU type" : by, key, by === "job" ? "name" : ""],
        ["share", share, "wide"],
        ["GPU hours", (line) => hours(line[2]), "number"],
        ["idle GPU hours", (line) => hours(line[7]), "number wide"],
        ...(lines.some((/** @type {any[]} */ line) => line[8] !== null) ? [/** @type {import("./parts.js").Column} */ (["cost", (/** @type {any[]} */ line) => line[8]?.toFixed(2) ?? "no price", "number"])] : []),
        ["core hours", (line) => hours(line[3]), "number wide"],
        ["rank hours", (line) => hours(line[4]), "number"],
        ["node hours", (line) => hours(line[5]), "number wide"],
        ["goodput", (line) => line !== total && (goodputText(line[6]) || el("span", { class: "quiet" }, "unknown")), "number wide"],
      ], [...lines, total]),
      found > lines.length && el("p", { class: "quiet" }, `Showing the first ${count(lines.length)} of ${count(found)}. `, el("code", {}, "ff job acct"), " lists all."),
    ];
  },
};

/** @type {import("./app.js").Page} */
export const audit = {
  title: "Audit log",
  every: 10_000,
  load: ({ query: asked, signal }) => ask(`/api/audit${query({ about: asked.get("about"), before: asked.get("before") })}`, { signal }),
  show: ({ acts }, { query: asked, narrow }) => {
    const about = asked.get("about") ?? "";
    const to = (/** @type {any} */ act) => (/^j\d/.test(act.to) ? jobLink(act.to) : act.to);
    const who = (/** @type {any} */ act) => [act.user || "cluster member", " ",
      el("span", { class: "quiet" }, `with ${CREDENTIALS[act.token] ?? `token ${act.token}`}`)];
    const oldest = acts.at(-1)?.number;
    return [
      el("h1", {}, "Audit log"),
      el("p", { class: "quiet" }, "Actions on jobs, nodes and tokens, newest first."),
      el("div", { class: "tools" }, searchField("Search by job, node or user: j3, n2, ann", about, (text) => narrow(`/audit${query({ about: text })}`))),
      acts.length === 0 ? el("p", {}, "No entries match.") : table("Audit entries", [
        ["time", (act) => ago(act.at), "short"],
        ["user", who],
        ["action", (act) => act.did],
        ["target", to],
        ["owner", (act) => act.owner, "wide"],
        ["details", (act) => act.detail, "wide"],
        ["address", (act) => act.from, "wide"],
      ], acts),
      acts.length === 100 && el("p", {}, el("a", { href: `/audit${query({ about, before: oldest })}` }, "older →")),
    ];
  },
};
