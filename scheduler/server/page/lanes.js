// A job's timeline: its attempts, and its trace with one track per kind of event on a shared time axis.

import { ask, bytes, clock, count, day, duration, el, fill, moment, query, ApiError, svg, tabVisible, table, widget, withJobLinks } from "./parts.js";

/** The selectable time ranges in milliseconds. 0 is the whole job. */
const LENGTHS = /** @type {const} */ ([["all", 0], ["1 h", 3_600_000], ["10 min", 600_000], ["1 min", 60_000], ["10 s", 10_000]]);
/** The track whose bar heights show throughput. */
const RATES = "reads and writes";
/** The polling interval of a running job. Each poll queries its nodes. */
const POLL_INTERVAL = 5_000;

/** @param {number} us */
const took = (us) => (us >= 10_000_000 ? duration(us / 1000) : us >= 1000 ? `${(us / 1000).toFixed(1)} ms` : `${us} µs`);

/**
 * @param {string} name
 * @param {number} parts
 * @param {[from: number, length: number, name: string, events: number, us: number, bytes: number][]} bars
 */
function lane(name, parts, bars) {
  // I/O bars are scaled by throughput.
  const rate = (/** @type {typeof bars[0]} */ [, , , , us, size]) => size / Math.max(us, 1);
  const most = name === RATES ? Math.max(...bars.map(rate)) : 0;
  const height = (/** @type {typeof bars[0]} */ each) => (most > 0 ? Math.max(1, (rate(each) / most) * 10) : 10);
  const text = (/** @type {typeof bars[0]} */ [, , what, events, us, size]) =>
    [events > 1 ? `${count(events)} events, the longest ${what}` : what, took(us), size > 0 && bytes(size)].filter(Boolean).join(", ");
  return el("div", { class: "lane" },
    el("span", { title: name }, name),
    svg("svg", { class: "bar", viewBox: `0 0 ${parts} 10`, preserveAspectRatio: "none", role: "img", "aria-label": `${name}: ${bars.length} bars` },
      bars.map((each, i) => svg("rect", { class: i % 2 ? "runs other" : "runs", x: each[0], y: 10 - height(each), width: each[1], height: height(each) }, svg("title", {}, text(each))))));
}

const PHASES = /** @type {const} */ ([["kept", "waiting"], ["turns", "starting"], ["runs", "running"]]);

/**
 * The job's phases on the time axis of the tracks, and the total time in each.
 * @param {any} job
 * @param {number} from
 * @param {number} until
 */
function phases(job, from, until) {
  /** @type {[kind: string, begin: number, end: number][]} */
  const spans = [];
  let at = job.submitted;
  const add = (/** @type {string} */ kind, /** @type {number} */ end) => {
    if (end > at) spans.push([kind, at, (at = end)]);
  };
  for (const attempt of job.attempts) {
    add("kept", attempt.placed);
    add("turns", attempt.running || attempt.ended || until);
    if (attempt.running) add("runs", attempt.ended || until);
  }
  add("kept", until);
  const total = (/** @type {string} */ kind) => spans.reduce((sum, [name, begin, end]) => sum + (name === kind ? end - begin : 0), 0);
  const totals = PHASES.filter(([kind]) => total(kind) >= 1000).map(([kind, word]) => [kind, `${word} ${duration(total(kind))}`]);
  const x = (/** @type {number} */ time) => (1000 * (Math.max(time, from) - from)) / (until - from || 1);
  const label = (/** @type {number} */ time) => (until - from > 86_400_000 ? `${day(time)} ${clock(time)}` : clock(time));
  return [
    el("ul", { class: "legend" }, totals.map(([kind, text]) =>
      el("li", {}, svg("svg", { viewBox: "0 0 1 1", "aria-hidden": "true" }, svg("rect", { class: kind, width: 1, height: 1 })), text))),
    el("div", { class: "lane" }, el("span"), el("div", { class: "scale" }, [0, 1, 2, 3, 4].map((i) =>
      el("span", { class: i % 2 ? "wide" : "" }, label(from + (i * (until - from)) / 4))))),
    el("div", { class: "lane" }, el("span", {}, "job"),
      svg("svg", { class: "bar", viewBox: "0 0 1000 10", preserveAspectRatio: "none", role: "img", "aria-label": totals.map(([, text]) => text).join(", ") || "no phases" },
        spans.map(([kind, begin, end]) => svg("rect", { class: kind, x: x(begin), width: x(end) - x(begin), height: 10 })))),
  ];
}

/** @param {any} job */
const attempts = (job) => table("Attempts", [
  ["attempt", (attempt) => attempt.number, "short"],
  ["started", (attempt) => moment(attempt.placed), "short wide"],
  ["run time", (attempt) => (attempt.running ? duration((attempt.ended || job.now) - attempt.running) : ""), "short"],
  ["nodes", (attempt) => attempt.nodes || "", "number"],
  ["step", (attempt) => (attempt.step ? count(attempt.step) : ""), "number wide"],
  ["outcome", (attempt) => withJobLinks(attempt.why || (attempt.suspend ? `suspending: ${attempt.suspend}` : attempt.gives_way ? "on idle nodes: can be preempted at any time" : ""))],
], [...job.attempts].reverse());

/** @type {import("./job.js").LiveTab} */
export function lanes(latest, signal) {
  const section = widget(el("section", { "aria-label": "Timeline" }));
  let length = (latest().ended || latest().now) - latest().submitted > 600_000 ? 600_000 : 0;
  let timer = 0;
  const refresh = async () => {
    await tabVisible(signal);
    const job = latest();
    const until = job.ended || job.now;
    const from = length ? until - length : job.submitted;
    try {
      const { parts, ranks } = await ask(`/api/jobs/${encodeURIComponent(job.job)}/trace${query({ from, until })}`, { signal });
      const shown = ranks.filter((/** @type {any} */ rank) => rank.lanes.length > 0);
      const missing = new Set(ranks.flatMap((/** @type {any} */ rank) => rank.missing));
      fill(section,
        el("div", { class: "tools" }, el("ul", { class: "choices", "aria-label": "Time range" }, LENGTHS.filter(([, ms]) => ms < until - job.submitted).map(([text, ms]) =>
          el("li", {}, el("button", { "aria-pressed": String(ms === length), onclick: () => { length = ms; void refresh(); } }, ms ? `last ${text}` : text))))),
        phases(job, from, until),
        shown.map((/** @type {any} */ rank) => [
          el("h2", {}, `Rank ${rank.rank}`, el("span", { class: "quiet" }, ` on ${rank.nodes.join(", ")}`)),
          rank.lanes.map((/** @type {any} */ each) => lane(each.name, parts, each.bars))]),
        shown.length === 0 && el("p", { class: "quiet" }, "No activity recorded."),
        missing.size > 0 && el("p", { class: "quiet" }, `Some traces are missing: ${[...missing].join("; ")}.`),
        el("p", { class: "quiet" }, "For individual events, run ", el("code", {}, `ff job trace ${job.job}`)),
        job.attempts.length > 0 && [el("h2", {}, "Attempts"), attempts(job)]);
    } catch (error) {
      if (signal.aborted) return;
      fill(section, el("p", { class: "quiet" }, error instanceof ApiError ? error.message : String(error)));
    }
    clearTimeout(timer);
    if (!job.ended && !signal.aborted) timer = window.setTimeout(refresh, POLL_INTERVAL);
  };
  signal.addEventListener("abort", () => clearTimeout(timer));
  void refresh();
  return section;
}
