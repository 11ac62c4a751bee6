// The buttons of a job's page.

import { ask, confirmAction, el, jobLink, shellWord, showDialog, ApiError } from "./parts.js";
import { ENDED } from "./summary.js";

/** The idempotency key of each visit to a page, so that repeated clicks submit only one job. @type {WeakMap<AbortSignal, string>} */
const keys = new WeakMap();

/**
 * The buttons for the actions that the job's state allows.
 * @param {any} job
 * @param {import("./app.js").PageContext} place
 */
export function actions(job, place) {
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
    if (said) await act("priority", { priority: Number(said.priority), reason: said.reason })();
  };
  const key = keys.get(place.signal) ?? `page ${job.job} ${Math.random()}`;
  keys.set(place.signal, key);
  const again = async () => {
    const said = /** @type {HTMLElement} */ (document.getElementById("said"));
    try {
      const { job: fresh } = await ask(`/api/jobs/${encodeURIComponent(job.job)}/again`, { send: { key } });
      said.replaceChildren(el("span", { class: "quiet" }, "Submitted as ", jobLink(fresh), "."));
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
      over && job.user === place.me.user && (job.can_rerun && !job.snapshot
        ? el("button", { onclick: again, title: "Submit a new job with the same settings" }, "Run again")
        // Only the command can copy a code snapshot, or run a job for a session that has no Unix account.
        : el("span", { class: "quiet" }, "To run it again: ", el("code", {}, `ff job rerun ${shellWord(job.job)}`))),
      !over && !states.every((/** @type {string} */ name) => name === "stopping") && el("button", { class: "ends", onclick: stop }, "Stop …")),
    el("p", { id: "said", class: "bad", role: "alert", "data-own": true }));
}
