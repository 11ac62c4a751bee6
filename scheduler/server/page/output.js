// The log viewer. It shows the tail first, loads earlier lines on demand, and follows new output.

import { ask, counted, duration, el, moment, query, ApiError } from "./parts.js";

/** The maximum number of lines in the document. The oldest are dropped. */
const MAX_LINES = 5000;
/** Lines rendered per batch. Larger batches would make a phone unresponsive. */
const RENDER_BATCH = 200;
/** Terminal escape sequences. */
const ESCAPES = /\u001b(?:\[[0-9;?]*[ -/]*[@-~]|\][^\u0007]*\u0007|.)/g;

/** @typedef {[at: number, attempt: number, rank: number, stream: number, text: string]} Line */

/**
 * @param {string} text
 * @param {string} find in lower case
 */
function marked(text, find) {
  if (!find) return [text];
  const [small, pieces] = [text.toLowerCase(), /** @type {(string | Node)[]} */ ([])];
  // The offsets would be wrong if lower-casing changed the length.
  if (small.length !== text.length) return [text];
  let at = 0;
  for (let next = small.indexOf(find); next >= 0; next = small.indexOf(find, at)) {
    pieces.push(text.slice(at, next), el("mark", {}, text.slice(next, next + find.length)));
    at = next + find.length;
  }
  return [...pieces, text.slice(at)];
}

/**
 * Resolves once the tab is visible. Browsers limit connections per server, so long polls in many
 * hidden tabs would block all other requests.
 * @param {AbortSignal} signal
 */
const seen = (signal) => new Promise((resolve) => {
  const look = () => {
    if (document.hidden && !signal.aborted) return;
    document.removeEventListener("visibilitychange", look);
    resolve(null);
  };
  document.addEventListener("visibilitychange", look);
  signal.addEventListener("abort", look);
  look();
});

/**
 * The log of a job. It updates itself until the user leaves the page.
 * @param {any} job
 * @param {AbortSignal} signal
 */
export function output(job, signal) {
  if (document.getElementById("output")) return el("section", { id: "output", "data-own": true });
  const path = `/api/jobs/${encodeURIComponent(job.job)}/output`;
  const several = job.nodes * job.ranks_per_node > 1;
  const lines = el("div", { class: "log", role: "log", tabindex: "0", "aria-label": "Output", "aria-live": "off" });
  const find = el("input", { type: "search", "aria-label": "Search the output", placeholder: "Search the output", spellcheck: "false" });
  const rank = el("input", { type: "number", min: "0", id: "rank", placeholder: "all" });
  const more = el("button", { type: "button" }, "Earlier lines");
  const said = el("span", { class: "quiet", role: "status" });
  /** @type {string | null} */
  let from = null;
  let life = new AbortController();
  signal.addEventListener("abort", () => life.abort());

  const wanted = () => ({ find: find.value.trim(), rank: rank.value });
  const line = (/** @type {Line} */ [at, attempt, of, stream, text]) => {
    // A progress bar overwrites its line, so keep only the last version.
    const plain = text.replace(ESCAPES, "").replace(/\r+$/, "").split("\r").pop() ?? "";
    const who = several && stream !== 2 && el("span", { class: "from" }, of);
    return el("p", { class: ["", "error", "system"][stream], title: `${moment(at)}, attempt ${attempt}` },
      who, marked(plain, find.value.trim().toLowerCase()));
  };
  const isAtEnd = () => lines.scrollTop + lines.clientHeight >= lines.scrollHeight - 30;

  /** Prepends earlier lines. */
  async function earlier() {
    const { signal: ends } = life;
    more.disabled = true;
    said.textContent = wanted().find ? "Searching …" : "";
    try {
      const piece = await ask(`${path}${query({ ...wanted(), before: from })}`, { signal: ends });
      for (let end = piece.lines.length; end > 0; end -= RENDER_BATCH) {
        const height = lines.scrollHeight;
        lines.prepend(...piece.lines.slice(Math.max(0, end - RENDER_BATCH), end).map(line));
        lines.scrollTop += lines.scrollHeight - height;
        await new Promise((resolve) => setTimeout(resolve));
        // Stop if another search has started.
        ends.throwIfAborted();
      }
      from = piece.from;
      more.hidden = from === null;
      const first = piece.lines[0]?.[0];
      const back = from !== null && first ? `, back to ${duration(Date.now() - first)} ago` : "";
      said.textContent = wanted().find ? `${counted(lines.childElementCount, "line")} found${back}` : "";
      return piece.until;
    } finally {
      more.disabled = false;
    }
  }

  /** Shows the tail of the log and follows it. */
  async function follow() {
    life.abort();
    life = new AbortController();
    const { signal: ends } = life;
    lines.replaceChildren();
    from = null;
    /** @type {string | null} */
    let until = null;
    for (let failures = 0; !ends.aborted;) {
      try {
        if (until === null) {
          until = await earlier();
          lines.scrollTop = lines.scrollHeight;
          continue;
        }
        await seen(ends);
        const piece = await ask(`${path}${query({ ...wanted(), after: until })}`, { signal: ends });
        until = piece.until;
        failures = 0;
        const stays = isAtEnd();
        lines.append(...piece.lines.map(line));
        while (stays && lines.childElementCount > MAX_LINES) lines.firstElementChild.remove();
        if (stays) lines.scrollTop = lines.scrollHeight;
        if (piece.over) return;
      } catch (error) {
        if (ends.aborted) return;
        // Outages are retried silently, because the page already reports them.
        if (!(error instanceof ApiError) || (error.status > 0 && error.status < 500)) {
          said.textContent = error instanceof Error ? error.message : String(error);
          return;
        }
        failures += 1;
        await new Promise((resolve) => setTimeout(resolve, Math.min(10_000, 500 * 2 ** failures)));
      }
    }
  }

  more.onclick = () => earlier().catch((error) => (said.textContent = error.message));
  let timer = 0;
  find.oninput = rank.oninput = () => {
    clearTimeout(timer);
    timer = window.setTimeout(follow, 250);
  };
  void follow();
  return el("section", { id: "output", "data-own": true },
    el("h2", {}, "Output"),
    el("div", { class: "tools" }, find, several && el("label", { for: "rank" }, "Rank", rank), more, said),
    lines);
}
