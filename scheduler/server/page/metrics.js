// Charts of the values that jobs report: the tab of one job, and the page that compares several.

import { ask, clock, count, day, duration, el, fill, jobLink, moment, query, searchField, state, tabVisible, widget, withQuery, ApiError } from "./parts.js";
import { chart, multiples, roundStep } from "./chart.js";

/** Each poll queries the job's nodes. */
const POLL_INTERVAL = 5_000;
/** The number of line colours. */
const MAX_COMPARED = 8;
const MAX_LABEL = 80;
const DAY = 86_400_000;
const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200].map((seconds) => seconds * 1000);

/** @typedef {import("./chart.js").Range} Range */
/** @typedef {[at: number, value: number | null, step: number | null]} Sample */
/** @typedef {{ name: string, rank: number, attempt: number, points: Sample[] }} Reported one metric of a rank in an attempt */
/** @typedef {{ job: any, series: Reported[], missing: string[], arguments: string[] }} Run a job with its metrics */
/** @typedef {import("./chart.js").Axis & { position: (job: any, attempt: number) => (sample: Sample) => number | null }} Axis */

/** @param {Range} range @param {number} ticks */
function timeStep([from, to], ticks) {
  const least = (to - from) / ticks;
  return TIME_STEPS.find((step) => step >= least) ?? DAY * Math.max(1, roundStep(least / DAY));
}

/** @type {Axis} */
const STEP = {
  title: "step",
  position: () => ([, , step]) => step,
  ticks: (range, ticks) => multiples(range, Math.max(1, roundStep((range[1] - range[0]) / ticks))).map((step) => [step, count(step)]),
  format: (step) => `step ${count(Math.round(step))}`,
};

/** The time that the job has run, without waits between attempts. @type {Axis} */
const RUN_TIME = {
  title: "run time",
  position: (job, number) => {
    const earlier = job.attempts.filter((/** @type {any} */ each) => each.number < number && each.running);
    const before = earlier.reduce((/** @type {number} */ sum, /** @type {any} */ each) => sum + each.ended - each.running, 0);
    const start = job.attempts.find((/** @type {any} */ each) => each.number === number)?.running;
    return ([at]) => (start ? before + at - start : null);
  },
  ticks: (range, ticks) => multiples(range, timeStep(range, ticks)).filter((ms) => ms >= 0).map((ms) => [ms, duration(ms)]),
  format: (ms) => (ms < 60_000 ? `${(ms / 1000).toFixed(1)} s` : duration(ms)),
};

/** @type {Axis} */
const CLOCK_TIME = {
  title: "clock time",
  position: () => ([at]) => at,
  ticks: ([from, to], ticks) => {
    // Ticks fall on round local times.
    const [step, offset] = [timeStep([from, to], ticks), new Date(from).getTimezoneOffset() * 60_000];
    return multiples([from - offset, to - offset], step).map((local) => {
      const time = clock(local + offset);
      return [local + offset, local % DAY === 0 ? day(local + offset) : step < 60_000 ? time : time.slice(0, 5)];
    });
  },
  format: moment,
};

/**
 * The lines of one metric: one for each job if several are compared, and otherwise one for each rank.
 * @param {Run[]} runs
 * @param {string} name
 * @param {Axis} axis
 * @returns {import("./chart.js").Series[]}
 */
const linesOf = (runs, name, axis) => runs.flatMap(({ job, series, arguments: own }, index) => {
  const differences = own.filter((argument) => runs.some((run) => run.arguments.length > 0 && !run.arguments.includes(argument)));
  const reported = series.filter((each) => each.name === name);
  const ranks = [...new Set(reported.map((each) => each.rank))];
  const segment = (/** @type {Reported} */ { attempt, points }) => {
    const position = axis.position(job, attempt);
    return points.flatMap((sample) => {
      const x = position(sample);
      return x === null ? [] : [/** @type {import("./chart.js").Point} */ ([x, sample[1]])];
    });
  };
  return ranks.map((rank) => ({
    label: runs.length > 1 ? [job.name, job.job, ...differences].join(" ").slice(0, MAX_LABEL) : `rank ${rank}`,
    colour: (runs.length > 1 ? index : rank) % MAX_COMPARED,
    segments: reported.filter((each) => each.rank === rank).map(segment).filter((points) => points.length > 0),
  }));
});

/** One chart for each metric, with a shared horizontal axis and zoom. */
function dashboard() {
  const [tools, grid, notes] = [el("div", { class: "tools" }), el("div", { class: "charts" }), el("div", { class: "quiet" })];
  /** @type {Map<string, ReturnType<typeof chart>>} */
  const charts = new Map();
  /** @type {Run[]} */
  let runs = [];
  /** @type {Axis | null} */
  let axis = null;
  /** @type {Range | null} */
  let zoom = null;
  let logarithmic = false;

  const setZoom = (/** @type {Range | null} */ range) => {
    zoom = range;
    draw();
  };

  function draw() {
    const all = runs.flatMap((run) => run.series);
    const names = [...new Set(all.map((each) => each.name))].sort();
    const hasStep = (/** @type {Sample} */ [, , step]) => step !== null;
    const axes = all.some((each) => each.points.some(hasStep)) ? [STEP, RUN_TIME, CLOCK_TIME] : [RUN_TIME, CLOCK_TIME];
    // Traces keep only the latest steps, so the step axis would hide the beginning of a long run.
    const stepsAreComplete = axes.includes(STEP) && all.every((each) => each.points.slice(2).every(hasStep));
    const shown = axis ?? (stepsAreComplete ? STEP : RUN_TIME);
    // A zoomed range is valid only on its own axis.
    if (zoom) axis = shown;
    fill(tools, names.length > 0 && [
      el("ul", { class: "choices", "aria-label": "Horizontal axis" }, axes.map((each) =>
        el("li", {}, el("button", { "aria-pressed": String(each === shown), onclick: () => { axis = each; setZoom(null); } }, each.title)))),
      el("label", {}, el("input", { type: "checkbox", checked: logarithmic, onchange: () => { logarithmic = !logarithmic; draw(); } }), "Log scale"),
      el("button", { disabled: !zoom, onclick: () => setZoom(null) }, "Reset zoom"),
      el("span", { class: "quiet" }, "Drag across a chart to zoom in."),
      runs.length === 1 && location.pathname !== "/compare" && el("a", { href: `/compare${query({ jobs: runs[0].job.job })}` }, "Compare with other jobs")]);
    for (const name of names) if (!charts.has(name)) charts.set(name, chart(name, setZoom));
    const elements = names.map((name) => charts.get(name)?.element);
    if (elements.length !== grid.children.length || elements.some((each, i) => each !== grid.children[i])) grid.replaceChildren(...elements);
    for (const name of names) charts.get(name)?.draw({ series: linesOf(runs, name, shown), axis: shown, zoom, logarithmic });
    fill(notes,
      runs.length > 0 && names.length === 0 && el("p", {}, "No values have been reported. A PyTorch job gets charts after its first steps. To plot your own value, call ", el("code", {}, "firefly.job.report(loss=…)"), " in the program."),
      runs.map(({ job, missing }) => missing.length > 0 && el("p", {}, `Some values of ${job.job} are missing: ${missing.join("; ")}.`)));
  }

  return {
    element: widget(el("section", { "aria-label": "Charts" }, tools, grid, notes)),
    /** @param {Run[]} next */
    show(next) {
      runs = next;
      draw();
    },
    /** @param {string} message */
    fail: (message) => fill(notes, el("p", {}, message)),
  };
}

/** @type {import("./job.js").LiveTab} */
export function jobCharts(latest, signal) {
  const board = dashboard();
  const refresh = async () => {
    await tabVisible(signal);
    let isFinal = Boolean(latest().ended);
    try {
      const metrics = await ask(`/api/jobs/${encodeURIComponent(latest().job)}/metrics`, { signal });
      board.show([{ job: latest(), ...metrics }]);
    } catch (error) {
      if (signal.aborted) return;
      if (!(error instanceof ApiError)) throw error;
      board.fail(error.message);
      isFinal = false;
    }
    if (!isFinal) setTimeout(refresh, POLL_INTERVAL);
  };
  void refresh();
  return board.element;
}

/** The dashboard of each visit to the comparison. @type {WeakMap<AbortSignal, ReturnType<typeof dashboard>>} */
const boards = new WeakMap();

/** @param {URLSearchParams} asked */
const comparedJobs = (asked) => [...new Set((asked.get("jobs") ?? "").split(/[\s,]+/).filter(Boolean))];

/**
 * A job with its metrics, or the first jobs of an array.
 * @param {string} name
 * @param {AbortSignal} signal
 * @returns {Promise<any[]>}
 */
async function loadRuns(name, signal) {
  const path = `/api/jobs/${encodeURIComponent(name)}`;
  try {
    const job = await ask(path, { signal });
    if (!job.members) return [{ job, ...await ask(`${path}/metrics?rank=0`, { signal }) }];
    return (await Promise.all(job.members.slice(0, MAX_COMPARED).map((/** @type {string[]} */ [label]) => loadRuns(label, signal)))).flat();
  } catch (error) {
    // One wrong name must not hide the other jobs.
    if (error instanceof ApiError && [400, 403, 404].includes(error.status)) return [{ error: `Cannot plot ${name}: ${error.message}` }];
    throw error;
  }
}

/** @type {import("./app.js").Page} */
export const compare = {
  title: "Compare jobs",
  every: POLL_INTERVAL,
  load: async ({ query: asked, signal }) => {
    const runs = await Promise.all(comparedJobs(asked).slice(0, MAX_COMPARED).map((name) => loadRuns(name, signal)));
    return runs.flat().slice(0, MAX_COMPARED);
  },
  show: (results, { query: asked, narrow, signal }) => {
    const runs = results.filter((/** @type {any} */ result) => result.job);
    const board = boards.get(signal) ?? dashboard();
    boards.set(signal, board);
    board.show(runs);
    return [
      el("div", {},
        el("h1", {}, "Compare jobs"),
        el("div", { class: "tools" }, searchField("Job ids or names, such as j3 j4", asked.get("jobs") ?? "", (text) => narrow(withQuery({ jobs: text })))),
        el("ul", { class: "legend" }, runs.map((/** @type {Run} */ { job }) => el("li", {}, jobLink(job.job, `${job.name} ${job.job}`), " ", state(job.state)))),
        results.map((/** @type {any} */ { error }) => error && el("p", { class: "bad" }, error)),
        results.length === MAX_COMPARED && el("p", { class: "quiet" }, `At most ${MAX_COMPARED} jobs are shown.`)),
      board.element,
    ];
  },
};
