// A job's trace, with one track per kind of event on a shared time axis.

import { ask, bytes, count, duration, el, fill, query, ApiError, svg } from "./parts.js";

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

/** @param {number} value */
const short = (value) => (Math.abs(value) >= 1e6 || (value !== 0 && Math.abs(value) < 1e-3) ? value.toExponential(2) : value.toLocaleString("en", { maximumSignificantDigits: 4 }));

/**
 * A line chart of a value that the program reports.
 * @param {string} name
 * @param {number} parts
 * @param {[part: number, value: number | null][]} points
 */
function curve(name, parts, points) {
  const values = points.map(([, value]) => value).filter((value) => value !== null);
  const least = Math.min(...values);
  const most = Math.max(...values);
  const last = points[points.length - 1][1];
  const height = (/** @type {number} */ value) => (most > least ? 38 - (36 * (value - least)) / (most - least) : 20);
  /** @type {string[][]} */
  const lines = [[]];
  for (const [part, value] of points) {
    if (value === null) lines.push([]);
    else lines[lines.length - 1].push(`${part},${height(value).toFixed(1)}`);
  }
  const now = last === null ? "not a number" : short(last);
  const range = values.length ? `${short(least)} to ${short(most)}` : "";
  return el("div", { class: "lane curve" },
    el("span", { title: name }, name, el("br"), el("strong", {}, now), " ", range),
    svg("svg", { class: "bar", viewBox: `0 0 ${parts} 40`, preserveAspectRatio: "none", role: "img", "aria-label": `${name}: ${now} now, ${range}` },
      // A single point is a short line.
      lines.filter((line) => line.length).map((line) => svg("polyline", { points: line.length > 1 ? line.join(" ") : `${line[0]} ${line[0].replace(/^\d+/, (part) => String(Number(part) + 2))}` }))));
}

/**
 * The attempts within the visible time range.
 * @param {any} job
 * @param {number} from
 * @param {number} until
 * @param {number} parts
 */
function attempts(job, from, until, parts) {
  const place = (/** @type {number} */ time) => ((Math.min(Math.max(time, from), until) - from) / (until - from)) * parts;
  const bars = job.attempts.filter((/** @type {any} */ each) => each.running).map((/** @type {any} */ each) => {
    const begin = place(each.running);
    const end = place(each.ended || until);
    return [begin, end - begin, `attempt ${each.number}`, 1, ((each.ended || until) - each.running) * 1000, 0];
  });
  return lane("attempts", parts, bars.filter((/** @type {any} */ [, length]) => length > 0));
}

/** The latest state of the job. @type {any} */
let job = null;

/**
 * The tracks of a job. They refresh themselves until the user leaves the page.
 * @param {any} now
 * @param {AbortSignal} signal
 */
export function lanes(now, signal) {
  job = now;
  if (document.getElementById("lanes")) return el("section", { id: "lanes", "data-own": true });
  const place = el("section", { id: "lanes", "data-own": true });
  const ran = (job.ended || job.now) - job.submitted;
  let length = ran > 600_000 ? 600_000 : 0;
  let timer = 0;
  const look = async () => {
    clearTimeout(timer);
    const until = job.ended || job.now;
    const all = until - job.submitted;
    const from = length ? until - length : job.submitted;
    try {
      const { parts, ranks } = await ask(`/api/jobs/${encodeURIComponent(job.job)}/trace${query({ from, until })}`, { signal });
      const shown = ranks.filter((/** @type {any} */ rank) => rank.lanes.length + rank.curves.length > 0);
      const missing = new Set(ranks.flatMap((/** @type {any} */ rank) => rank.missing));
      fill(place,
        el("h2", {}, "Activity"),
        el("div", { class: "tools" }, el("ul", { class: "choices", "aria-label": "Time range" }, LENGTHS.filter(([, ms]) => ms < all).map(([text, ms]) =>
          el("li", {}, el("button", { "aria-pressed": String(ms === length), onclick: () => { length = ms; void look(); } }, ms ? `last ${text}` : text))))),
        attempts(job, from, until, parts),
        shown.map((/** @type {any} */ rank) => [
          el("h3", {}, `Rank ${rank.rank}`, el("span", { class: "quiet" }, ` on ${rank.nodes.join(", ")}`)),
          rank.curves.map((/** @type {any} */ each) => curve(each.name, parts, each.points)),
          rank.lanes.map((/** @type {any} */ each) => lane(each.name, parts, each.bars))]),
        shown.length === 0 && el("p", { class: "quiet" }, "No activity recorded."),
        missing.size > 0 && el("p", { class: "quiet" }, `Some traces are missing: ${[...missing].join("; ")}.`),
        el("p", { class: "quiet" }, "For individual events, run ", el("code", {}, `ff job trace ${job.job}`)));
    } catch (error) {
      if (signal.aborted) return;
      fill(place, el("p", { class: "quiet" }, error instanceof ApiError ? error.message : String(error)));
    }
    if (!job.ended && !signal.aborted) timer = window.setTimeout(look, POLL_INTERVAL);
  };
  signal.addEventListener("abort", () => clearTimeout(timer));
  void look();
  return place;
}
