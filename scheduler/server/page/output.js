// The log viewer. It shows the tail first, loads earlier lines on demand, and follows new output.

import { ask, clock, counted, day, duration, el, moment, query, request, tabVisible, widget, ApiError } from "./parts.js";
import { Redraws, STREAMS, withoutRedraws } from "./redraw.js";

/** The maximum number of lines in the document. The oldest are dropped. */
const MAX_LINES = 5000;
/** Lines rendered per batch. Larger batches would make a phone unresponsive. */
const RENDER_BATCH = 200;
/** A piece of the log may have thousands of short lines, which would keep a phone busy for seconds when the page opens. */
const FIRST_LINES = 2 * RENDER_BATCH;
/** A piece of the log may hold only the redraws of one progress bar, so several are loaded to fill the view. */
const MIN_LINES = 100;
const MAX_PIECES = 20;

/** @typedef {import("./redraw.js").Line} Line */
/** @typedef {import("./redraw.js").Row} Row */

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
 * Saves a response as a file. A plain link cannot, because it would not send the session token.
 * @param {string} path
 * @param {string} name
 */
async function download(path, name) {
  const href = URL.createObjectURL(await (await request(path, {})).blob());
  el("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** @type {import("./job.js").LiveTab} */
export function output(latest, signal) {
  const job = latest();
  const path = `/api/jobs/${encodeURIComponent(job.job)}/output`;
  const several = job.nodes_wanted[1] * job.ranks_per_node > 1;
  const lines = el("div", { class: "log", role: "log", tabindex: "0", "aria-label": "Output", "aria-live": "off" });
  const find = el("input", { type: "search", "aria-label": "Search the output", placeholder: "Search the output", spellcheck: "false" });
  const rank = el("input", { type: "number", min: "0", id: "rank", placeholder: "all" });
  const times = el("input", { type: "checkbox", checked: matchMedia("(min-width: 46rem)").matches });
  const more = el("button", { type: "button", hidden: true }, "Earlier lines");
  const save = el("button", { type: "button" }, "Download");
  const said = el("span", { class: "quiet", role: "status" });
  /** @type {string | null} */
  let from = null;
  let life = new AbortController();
  signal.addEventListener("abort", () => life.abort());
  let redraws = new Redraws();
  /** The elements of the rows that may be redrawn. @type {WeakMap<Row, Element>} */
  const elements = new WeakMap();
  /** For each followed line, the cursor before its piece of the log. @type {WeakMap<Element, string>} */
  const origins = new WeakMap();
  /** The first lines in the view, which may redraw the end of an earlier piece. @type {Line[]} */
  let firstLines = [];
  /** The loaded rows before those in the view. @type {Row[]} */
  let unshown = [];

  const wanted = () => ({ find: find.value.trim(), rank: rank.value });
  const render = (/** @type {Row} */ row) => {
    const [at, attempt, of, stream] = row.line;
    const element = el("p", { class: `${STREAMS[stream]}${row.key ? " progress" : ""}` },
      el("time", { title: `${moment(at)}, attempt ${attempt}` }, `${day(at)} ${clock(at)}`),
      several && el("span", { class: "from" }, STREAMS[stream] === "system" ? "" : of),
      el("span", {}, marked(row.text, wanted().find.toLowerCase())));
    if (row.key) elements.set(row, element);
    return element;
  };
  const isAtEnd = () => lines.scrollTop + lines.clientHeight >= lines.scrollHeight - 30;

  /** Drops the oldest lines. It drops whole pieces, so that "Earlier lines" continues without a gap. */
  function trim() {
    while (lines.childElementCount > MAX_LINES && origins.get(lines.firstElementChild) !== origins.get(lines.lastElementChild)) {
      const oldest = origins.get(lines.firstElementChild);
      while (origins.get(lines.firstElementChild) === oldest) lines.firstElementChild.remove();
      [from, firstLines, unshown, more.hidden] = [origins.get(lines.firstElementChild) ?? from, [], [], false];
    }
  }

  /** @param {Line[]} fresh @param {string} origin */
  function append(fresh, origin) {
    for (const row of fresh.flatMap((line) => redraws.add(line))) {
      const old = row.replaces && elements.get(row.replaces);
      row.replaces = undefined;
      let next = old?.nextElementSibling;
      while (next?.classList.contains("progress")) next = next.nextElementSibling;
      const element = render(row);
      origins.set(element, origin);
      // A bar keeps its place among other bars, but moves below ordinary output to stay in view.
      if (old?.isConnected && !next) {
        old.replaceWith(element);
      } else {
        old?.remove();
        lines.append(element);
      }
    }
  }

  /** Prepends earlier lines, and returns the cursor of their end. */
  async function earlier() {
    const { signal: ends } = life;
    const isTail = from === null && unshown.length === 0;
    more.disabled = true;
    said.textContent = wanted().find ? "Searching …" : "";
    try {
      let until = null;
      let before = from;
      /** @type {Line[]} */
      let loaded = [];
      for (let pieces = 0; pieces < MAX_PIECES && unshown.length === 0; pieces += 1) {
        const piece = await ask(`${path}${query({ ...wanted(), before })}`, { signal: ends });
        until ??= piece.until;
        before = piece.from;
        loaded = [...piece.lines, ...loaded];
        if (before === null || wanted().find || withoutRedraws(loaded, new Redraws()).length >= MIN_LINES) break;
      }
      const rows = [...unshown, ...withoutRedraws(loaded, isTail ? redraws : new Redraws(Boolean(wanted().find)), firstLines)];
      unshown = isTail && !wanted().find ? rows.splice(0, Math.max(0, rows.length - FIRST_LINES)) : [];
      firstLines = [...loaded, ...firstLines].slice(0, MIN_LINES);
      for (let end = rows.length; end > 0; end -= RENDER_BATCH) {
        const height = lines.scrollHeight;
        lines.prepend(...rows.slice(Math.max(0, end - RENDER_BATCH), end).map(render));
        lines.scrollTop += lines.scrollHeight - height;
        await new Promise((resolve) => setTimeout(resolve));
        // Stop if another search has started.
        ends.throwIfAborted();
      }
      from = before;
      more.hidden = from === null && unshown.length === 0;
      const back = from !== null && loaded.length ? `, back to ${duration(Date.now() - loaded[0][0])} ago` : "";
      said.textContent = wanted().find ? `${counted(lines.childElementCount, "line")} found${back}` : "";
      return until;
    } finally {
      more.disabled = false;
    }
  }

  /** Shows the tail of the log and follows it. */
  async function follow() {
    life.abort();
    if (signal.aborted) return;
    life = new AbortController();
    const { signal: ends } = life;
    lines.replaceChildren();
    // A search shows every matching line, including each redraw.
    [from, firstLines, unshown, redraws] = [null, [], [], new Redraws(Boolean(wanted().find))];
    /** @type {string | null} */
    let until = null;
    for (let failures = 0; !ends.aborted;) {
      try {
        if (until === null) {
          until = await earlier();
          lines.scrollTop = lines.scrollHeight;
          continue;
        }
        await tabVisible(ends);
        const piece = await ask(`${path}${query({ ...wanted(), after: until })}`, { signal: ends });
        const stays = isAtEnd();
        append(piece.lines, until);
        [until, failures] = [piece.until, 0];
        if (stays && !more.disabled) trim();
        if (wanted().find) said.textContent = said.textContent.replace(/^.* found/, `${counted(lines.childElementCount, "line")} found`);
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
  save.onclick = async () => {
    save.disabled = true;
    await download(`${path}.txt${query({ rank: rank.value, times: Number(times.checked) })}`, `${job.job}.log`)
      .catch((error) => (said.textContent = `Cannot download the log: ${error.message}`));
    save.disabled = false;
  };
  times.onchange = () => {
    const stays = isAtEnd();
    lines.classList.toggle("untimed", !times.checked);
    if (stays) lines.scrollTop = lines.scrollHeight;
  };
  times.onchange();
  let timer = 0;
  find.oninput = rank.oninput = () => {
    clearTimeout(timer);
    timer = window.setTimeout(follow, 250);
  };
  void follow();
  return widget(el("section", { "aria-label": "Logs" },
    el("div", { class: "tools" }, find, several && el("label", { for: "rank" }, "Rank", rank), el("label", {}, times, "Timestamps"), save, more, said),
    lines));
}
