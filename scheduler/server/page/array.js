// The jobs of an array, with their differing arguments and their last and best values.

import { count, el, jobLink, query, state, table, withJobLinks } from "./parts.js";

/** @typedef {import("./parts.js").Column} Column */

/** @param {any} row @param {string} key a metric's name and a statistic, such as "loss:min" @returns {number | null} */
function value(row, key) {
  const at = key.lastIndexOf(":");
  return (at < 0 ? row.step : row.metrics?.[key.slice(0, at)]?.[key.slice(at + 1)]) ?? null;
}

/** Compares numbers by their values, so that 0.003 precedes 0.01. @param {string} one @param {string} other */
function compareArguments(one, other) {
  const [first, second] = [one, other].map((text) => text.split(/[ =]/));
  const at = first.findIndex((word, i) => word !== second[i]);
  return Number(first[at]) - Number(second[at]) || one.localeCompare(other, "en", { numeric: true });
}

/**
 * @param {any} job
 * @param {{ data?: any[], error?: string }} results
 * @param {string} sort
 */
export function members(job, { data = [], error }, sort) {
  const total = job.parts.reduce((/** @type {number} */ sum, /** @type {[string, number]} */ [, jobs]) => sum + jobs, 0);
  const byLabel = new Map(data.map((result) => [result.job, result]));
  /** @type {any[]} */
  const rows = job.members.map((/** @type {string[]} */ [label, name, why]) => ({ ...byLabel.get(label), label, name, why }));
  const [key, sign] = sort.startsWith("-") ? [sort.slice(1), -1] : [sort, 1];
  const words = (/** @type {any} */ row) => row.arguments?.join(" ") ?? "";
  // Jobs without the value are last in both directions.
  const order = (/** @type {any} */ row) => sign * (value(row, key) ?? sign * Infinity);
  if (key) rows.sort((a, b) => (key === "arguments" ? sign * compareArguments(words(a), words(b)) : order(a) - order(b) || 0));
  const metrics = [...new Map(data.flatMap((result) => Object.entries(result.metrics)))];
  // Those with a known goal choose the winner, so they are first. As in `ff job results`, those of validation lead.
  const isTraining = (/** @type {string} */ name) => Number(!/val/i.test(name));
  metrics.sort(([one, a], [other, b]) => Number(!a.best) - Number(!b.best) || isTraining(one) - isTraining(other) || one.length - other.length);
  /** @param {string} name @param {string} statistic @returns {Column} */
  const column = (name, statistic) => [`${name} (${statistic})`, (row) => {
    const number = value(row, `${name}:${statistic}`);
    const step = value(row, `${name}:${statistic}_step`);
    if (number === null) return row.metrics?.[name] && "not finite";
    return `${Number(number.toPrecision(5))}${step === null ? "" : ` (step ${count(step)})`}`;
  }, "number", `${statistic === "max" ? "-" : ""}${name}:${statistic}`];
  const started = rows.filter(({ name }) => name !== "pending" && name !== "held");
  return [
    el("h2", {}, "Array jobs"),
    started.length > 1 && el("p", {}, el("a", { href: `/compare${query({ jobs: started.map((row) => row.label).join(" ") })}` }, "Compare their charts")),
    el("div", { class: "results", tabindex: "0", role: "group", "aria-label": "Results" }, table("Jobs of the array", [
      ["job", (row) => jobLink(row.label), "short"],
      ["state", (row) => state(row.name), "short"],
      ["arguments", words, "", "arguments"],
      ["step", (row) => (row.step ? count(row.step) : ""), "number", "-step"],
      ...metrics.flatMap(([name, { best }]) => (best ? [column(name, best), column(name, "last")] : [column(name, "last")])),
      ["reason", (row) => [withJobLinks(row.why), row.missing?.length > 0 && ` (values are missing: ${row.missing.join("; ")})`]],
    ], rows)),
    error && el("p", { class: "quiet" }, error),
    total > rows.length && el("p", { class: "quiet" }, `Showing the first ${count(rows.length)}. `, el("code", {}, "ff job results"), " lists all."),
  ];
}
