// Detection of log lines that redraw an earlier line.
//
// Agents store a progress bar once per second, as ordinary lines without the carriage returns. A bar
// is therefore recognised by its text. A terminal's output keeps its carriage returns.

/** The log's streams, in the API's order. */
export const STREAMS = ["stdout", "stderr", "system", "terminal"];

/** Terminal escape sequences. */
const ESCAPES = /\u001b(?:\[[0-9;?]*[ -/]*[@-~]|\][^\u0007]*\u0007|.)/g;
/** Longer lines are not progress bars. The limit bounds the time spent in the patterns below. */
const MAX_BAR_LENGTH = 600;
/** Progress bars, with their label, the amount done and the total. */
const BARS = [
  /^(?<label>.*?)(?<done>\d+)%\|.*\|/, // tqdm
  /^(?<label>.*?)(?<done>\d+)[a-z]+ \[\d+:\d\d[\d:]*, /i, // tqdm without a total
  /^(?<label>.*?)(?<done>\d+)\/(?<total>\d+) (?:\[[=>.]{10,}\]|━{10})/, // Keras
  /^(?<label>[^[━]*)(?:\[[=#>.\- ]{10,}\]|[━╸╺]{10,}) +(?<done>\d+)(?:\.\d+)? ?%/, // a bar and a percentage
];

/** @typedef {[at: number, attempt: number, rank: number, stream: number, text: string]} Line */
/**
 * @typedef {object} Row a line as it is shown
 * @property {Line} line
 * @property {string} text
 * @property {string} [key] the same for all redraws of a line
 * @property {number} [done] the progress of a bar
 * @property {Row} [replaces] the row that this one redraws
 */

/** The text that remains visible after escape sequences and carriage returns. @param {string} text */
const visible = (text) => text.replace(ESCAPES, "").split("\r").findLast((piece) => piece !== "") ?? "";

/** Converts consecutive lines to rows. */
export class Redraws {
  /** The rows that may still be redrawn, by key. @type {Map<string, Row>} */
  #open = new Map();
  /** The unfinished line of the terminal. */
  #unfinished = "";
  #keepsBars;

  /** @param {boolean} [keepsBars] whether every redraw of a progress bar stays a row */
  constructor(keepsBars = false) {
    this.#keepsBars = keepsBars;
  }

  /**
   * @param {Line} line
   * @returns {Row[]}
   */
  add(line) {
    const [, attempt, rank, stream, raw] = line;
    if (STREAMS[stream] === "terminal") return this.#addTerminal(line);
    const text = visible(raw);
    const isCandidate = !this.#keepsBars && text.length <= MAX_BAR_LENGTH;
    const bar = isCandidate && BARS.map((pattern) => pattern.exec(text)).find(Boolean);
    if (!bar || !bar.groups) return [{ line, text }];
    const { label, total = bar[0].includes("%") ? 100 : Infinity } = bar.groups;
    // Labels often include a changing loss. A leading number is the task that `srun --label` adds.
    const key = [attempt, rank, stream, /^ *\d+:/.exec(label)?.[0], label.replace(/[\d\s.+-]/g, "")].join(" ");
    const [previous, done] = [this.#open.get(key), Number(bar.groups.done)];
    // Less progress than before means that a new bar has started.
    const row = { line, text, key, done, replaces: previous && Number(previous.done) <= done ? previous : undefined };
    if (done >= Number(total)) this.#open.delete(key);
    else this.#open.set(key, row);
    return [row];
  }

  /** @param {Line} line */
  #addTerminal(line) {
    const key = "terminal";
    const texts = (this.#unfinished + line[4]).split("\n");
    const rest = texts.pop() ?? "";
    /** @type {Row[]} */
    const rows = texts.map((text) => ({ line, text: visible(text) }));
    if (rest) rows.push({ line, text: visible(rest), key });
    if (rows.length > 0) rows[0].replaces = this.#open.get(key);
    // Without this limit, a full-screen program would grow one line forever.
    this.#unfinished = rest.slice(-4000);
    if (rest) this.#open.set(key, rows[rows.length - 1]);
    else this.#open.delete(key);
    return rows;
  }
}

/**
 * The rows of `lines` that nothing redraws, neither in `lines` nor in `following`.
 * @param {Line[]} lines
 * @param {Redraws} redraws
 * @param {Line[]} [following]
 */
export function withoutRedraws(lines, redraws, following = []) {
  const rows = lines.flatMap((line) => redraws.add(line));
  const later = following.filter((line) => STREAMS[line[3]] !== "terminal").flatMap((line) => redraws.add(line));
  const replaced = new Set([...rows, ...later].map((row) => row.replaces));
  return rows.filter((row) => !replaced.has(row));
}
