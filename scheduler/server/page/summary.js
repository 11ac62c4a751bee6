// The header of a job's page: where it runs, what it uses, and why it is in its state.

import { ago, bytes, count, counted, duration, el, expectedStart, withJobLinks } from "./parts.js";
import { goodputText } from "./goodput.js";
import { currentIncidents } from "./incidents.js";

/** `sha256:` and twelve digits. */
const SHORT_DIGEST_LENGTH = 19;

export const ENDED = ["succeeded", "failed", "stopped"];

/**
 * A list of named values. Those without a value are left out.
 * @param {[name: string, value: import("./parts.js").Child][]} all
 */
export const facts = (all) => el("dl", { class: "facts" }, all.filter(([, value]) => value).map(([name, value]) =>
  el("div", {}, el("dt", {}, name), el("dd", {}, value))));

/** @param {string | 0} text */
const note = (text) => text !== 0 && el("span", { class: "quiet" }, text);

/** @param {any} job */
function hosts(job) {
  const links = job.hosts.map((/** @type {string[]} */ [node, host], /** @type {number} */ i) =>
    [i > 0 && ", ", el("a", { href: `/nodes?find=${node}` }, host || node), host && note(` (${node})`)]);
  return [links, job.nodes > links.length && ` and ${count(job.nodes - links.length)} more`];
}

/** @param {any} job */
export function summary(job) {
  const { ended, cores = null, memory = 0, gpu_percent: gpuPercent = null, gpu_memory: gpuMemory = 0 } = job.usage ?? {};
  const isWaiting = job.state === "pending" || job.state === "held";
  const unmeasured = () => job.state === "running" && !job.members && note("measuring …");
  const step = job.attempts.at(-1)?.step;
  return facts([
    ["User", job.user],
    ["Role", job.role],
    ["All roles", job.roles.length && withJobLinks(job.roles.join(", "))],
    ["Submitted", ago(job.submitted)],
    ["Expected start", job.state === "pending" && expectedStart(job.expected_start)],
    ["Run time", !job.members && job.run_time > 0 && [duration(job.run_time), note(job.time_limit && ` of ${duration(job.time_limit)}`)]],
    ["Attempt", job.attempt && count(job.attempt)],
    ["Step", !job.members && step && count(step)],
    ["Goodput", job.goodput && goodputText(job.goodput.times)],
    ["Nodes", (isWaiting || job.members) && count(job.nodes)],
    ["GPU", gpuPercent === null ? job.gpus && counted(job.gpus, "GPU")
      : [`${Math.round(gpuPercent)} %, ${bytes(gpuMemory)}`, note(job.gpus && ` on ${counted(job.gpus, "GPU")}`)]],
    [ended ? "Mean CPU" : "CPU", cores === null ? unmeasured()
      : [`${cores.toFixed(cores < 1 ? 2 : 1)} cores`, note(job.cores_per_node && ` of ${count(job.cores_per_node * job.nodes)}`)]],
    [ended ? "Peak memory" : "Memory", memory ? [bytes(memory), note(job.memory_per_node && ` of ${bytes(job.memory_per_node * job.nodes)}`)] : unmeasured()],
    ["Hosts", !isWaiting && job.hosts?.length && hosts(job)],
    ["Image", job.image && [job.image, note(job.image_digest ? ` (${job.image_digest.slice(0, SHORT_DIGEST_LENGTH)})` : 0)]],
    ["Ports", job.ports.join(", ")],
    ["Output file", job.output_file && el("code", {}, job.output_file)],
    ["Error file", job.error_file && el("code", {}, job.error_file)],
  ]);
}

/**
 * Why the job is pending, stalled or has failed.
 * @param {any} job
 */
export function explanation(job) {
  const { lines, change, forecast = [] } = job.explained;
  const waits = !ENDED.includes(job.state) && job.waits_for;
  // Omit what the timeline, the title and the incidents already show.
  const shown = currentIncidents(job).flatMap((incident) => incident.lines);
  const stalls = job.stalls.filter((/** @type {string} */ line) => !shown.some((start) => line.startsWith(start)));
  const all = [...stalls, ...lines.filter((/** @type {string} */ line) => !/^attempt \d+ ended: /.test(line))].concat(forecast);
  if (all.length === 0 || job.state === "succeeded" || (job.state === "running" && all.length === 1 && !stalls.length)) return null;
  const title = waits ? "Pending reason" : stalls.length ? "Stalled" : ENDED.includes(job.state) ? "Result" : "Status";
  return el("section", { class: "explained" },
    el("h2", {}, title),
    waits && change && el("p", {}, el("strong", {}, "To start it: "), withJobLinks(change)),
    el("ul", { class: "because" }, all.map((/** @type {string} */ line) =>
      // The job's own id usually begins the line, and needs no link.
      el("li", {}, line.startsWith(`${job.job} `) ? [job.job, withJobLinks(line.slice(job.job.length))] : withJobLinks(line)))));
}
