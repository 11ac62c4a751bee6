// Goodput: the split of one job's allocated time, and the page with the cluster's losses.

import { ask, bar, choices, count, duration, el, query, svg, table } from "./parts.js";

/** In the API's order. */
const PARTS = /** @type {const} */ ([
  ["productive", "productive"],
  ["startup", "start-up"],
  ["repeated", "repeated steps"],
  ["checkpoint", "checkpoints"],
  ["data", "waiting for data"],
  ["hang", "hangs"],
  ["straggler", "stragglers"],
  ["unknown", "unknown"],
]);

export const PERIODS = /** @type {const} */ ([[1, "today"], [7, "7 days"], [30, "30 days"], [365, "1 year"]]);
const HOUR = 3_600_000;

/** @param {number[]} times */
const sum = (times) => times.reduce((total, ms) => total + ms, 0);

/** @param {number} ms @param {number} total */
const percent = (ms, total) => `${((100 * ms) / (total || 1)).toFixed(1)} %`;

/** @param {number[]} times */
const isUnknown = (times) => times.at(-1) === sum(times);

/** The productive share. It is a lower bound if much of the time is unknown. @param {number[]} times */
export const goodputText = (times) =>
  isUnknown(times) ? "" : `${100 * times[PARTS.length - 1] > sum(times) ? "≥ " : ""}${percent(times[0], sum(times))}`;

/** @param {number[]} times @param {string} [kind] */
function splitBar(times, kind) {
  const label = PARTS.flatMap(([, title], i) => (times[i] > 0 ? [`${title} ${percent(times[i], sum(times))}`] : [])).join(", ");
  return bar(label || "no allocated time", PARTS.map(([key], i) => [`part-${key}`, times[i]]), kind);
}

/**
 * A bar, and a table that is also its legend.
 * @param {number[]} times
 * @param {string} unit
 * @param {(ms: number) => string} format
 * @param {number | null} [repeatedSteps]
 */
function split(times, unit, format, repeatedSteps) {
  const rows = PARTS.map(([key, title], i) => ({ key, title, ms: times[i] })).filter(({ ms }) => ms > 0);
  const swatch = (/** @type {string} */ key) =>
    svg("svg", { class: "key", viewBox: "0 0 1 1", "aria-hidden": "true" }, svg("rect", { class: `part-${key}`, width: 1, height: 1 }));
  return [
    splitBar(times),
    el("div", { class: "compact" }, table("Allocated time", [
      ["part", ({ key, title }) => [swatch(key), title, key === "repeated" && Boolean(repeatedSteps) && ` (${count(repeatedSteps ?? 0)})`]],
      ["share", ({ ms }) => percent(ms, sum(times)), "number"],
      [unit, ({ ms }) => format(ms), "number"],
    ], rows)),
  ];
}

/** @param {number} ms */
const seconds = (ms) => (ms < 10_000 ? `${(ms / 1000).toFixed(1)} s` : duration(ms));

/** @param {any} job */
export function jobGoodput(job) {
  if (!job.goodput) return el("p", {}, "The job has not started.");
  const { times, repeated_steps: repeatedSteps, lacks_probe: lacksProbe } = job.goodput;
  if (isUnknown(times)) return el("p", {}, "Goodput is unknown: no training steps have been observed.");
  const attempts = job.members ? [] : job.attempts.filter((/** @type {any} */ attempt) => attempt.goodput);
  return [
    split(times, "time", seconds, repeatedSteps),
    lacksProbe && el("p", { class: "quiet" }, "The probe did not see these steps, so productive time includes waiting for data and stragglers."),
    attempts.length > 1 && [
      el("h2", {}, "Attempts"),
      table("Goodput of each attempt", [
        ["attempt", (attempt) => attempt.number, "short"],
        ["parts", (attempt) => splitBar(attempt.goodput.times, "thin"), "wide"],
        ["allocated", (attempt) => seconds(sum(attempt.goodput.times)), "number"],
        ["goodput", (attempt) => goodputText(attempt.goodput.times) || "unknown", "number"],
        ["repeated steps", (attempt) => (attempt.goodput.repeated_steps === null ? "unknown" : count(attempt.goodput.repeated_steps)), "number"],
        ["ended by", (attempt) => attempt.why, "wide"],
      ], attempts)],
  ];
}

/** @param {number} ms */
const hours = (ms) => (ms / HOUR).toLocaleString("en", ms < HOUR ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 1 });

/** @type {import("./app.js").Page} */
export const goodput = {
  title: "Goodput",
  every: 30_000,
  load: ({ query: asked, signal }) => ask(`/api/goodput${query({ days: asked.get("days") })}`, { signal }),
  show: ({ days, unit, times, nodes, users }, { me }) => {
    const cause = (/** @type {string} */ key) => PARTS.find(([name]) => name === key)?.[1] ?? key;
    const losses = (/** @type {string} */ field, /** @type {any[]} */ rows, /** @type {(name: string) => import("./parts.js").Child} */ cell) => rows.length > 0 && [
      el("h2", {}, `Largest losses by ${field}`),
      el("div", { class: "compact" }, table(`Losses by ${field}`, [
        [field, ({ name }) => cell(name)],
        ["main cause", (row) => cause(row.cause)],
        ["share", ({ ms }) => percent(ms, sum(times)), "number"],
        [unit, ({ ms }) => hours(ms), "number"],
      ], rows))];
    return [
      el("h1", {}, me.only_own ? "Your goodput" : "Goodput"),
      el("p", { class: "quiet" }, "How jobs used their allocated time. The time of jobs that show no training steps is unknown. Days are in UTC."),
      el("div", { class: "tools" }, choices("Period", "days", PERIODS, days)),
      sum(times) === 0 ? el("p", {}, "No usage in this period.") : split(times, unit, hours),
      losses("node", nodes, (node) => el("a", { href: `/nodes?find=${node}` }, node)),
      losses("user", users, (user) => user),
    ];
  },
};
