// Shared DOM, request and formatting helpers. Strings always patch text nodes, never markup.

/** @typedef {Node | string | number | null | undefined | false | Child[]} Child */
/** @typedef {Record<string, any>} Attributes */

const SVG = "http://www.w3.org/2000/svg";
const HANDLERS = /** @type {const} */ (["onclick", "oninput", "onchange", "onsubmit"]);

/**
 * @param {Child[]} children
 * @returns {Node[]}
 */
function nodes(children) {
  const all = /** @type {Child[]} */ (children.flat(9));
  return all
    .filter((child) => child !== null && child !== undefined && child !== false && child !== "")
    .map((child) => (child instanceof Node ? child : document.createTextNode(String(child))));
}

/**
 * @param {Element} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function withContent(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) Reflect.set(element, name, value);
    else if (value !== null && value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...nodes(children));
  return element;
}

/**
 * An element.
 * @param {string} name
 * @param {Attributes} [attributes]
 * @param {Child[]} children
 * @returns {any}
 */
export const el = (name, attributes = {}, ...children) => withContent(document.createElement(name), attributes, children);

/**
 * @param {string} name
 * @param {Attributes} [attributes]
 * @param {Child[]} children
 */
export const svg = (name, attributes = {}, ...children) => withContent(document.createElementNS(SVG, name), attributes, children);

/**
 * Patches `old` to match `fresh`. Unchanged nodes stay, which preserves focus, selection and scroll positions.
 * @param {ChildNode} old
 * @param {Node} fresh
 */
function patch(old, fresh) {
  if (old instanceof Text && fresh instanceof Text) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  if (!(old instanceof Element) || !(fresh instanceof Element) || old.nodeName !== fresh.nodeName || old.id !== fresh.id) {
    old.replaceWith(fresh);
    return;
  }
  // These elements update themselves, such as a log or an input field.
  if (old.hasAttribute("data-own")) return;
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const name of HANDLERS) Reflect.set(old, name, Reflect.get(fresh, name));
  fill(old, ...fresh.childNodes);
}

/**
 * Patches the children of an element.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function fill(parent, ...children) {
  const fresh = nodes(children);
  fresh.forEach((node, i) => {
    const old = parent.childNodes[i];
    if (old) patch(old, node);
    else parent.append(node);
  });
  while (parent.childNodes.length > fresh.length) parent.lastChild?.remove();
}

/** A failed API request. */
export class ApiError extends Error {
  /**
   * @param {number} status 0 if there was no response
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Longer than the scheduler's long-poll timeout. */
const REQUEST_TIMEOUT = 30_000;

/** The version of the web UI at load time, and the one that the scheduler serves now. */
export const edition = { first: "", now: "" };

/**
 * Sends an API request.
 * @param {string} path
 * @param {{ method?: string, send?: object, signal?: AbortSignal }} [options]
 * @returns {Promise<any>}
 */
export async function ask(path, { method, send, signal } = {}) {
  let response;
  // A suspended server accepts connections but never responds.
  const timeout = AbortSignal.timeout(REQUEST_TIMEOUT);
  try {
    response = await fetch(path, {
      method: method ?? (send ? "POST" : "GET"),
      body: send ? JSON.stringify(send) : null,
      signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
      cache: "no-store",
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError(0, "The scheduler is not responding.");
  }
  edition.now = response.headers.get("firefly-page") ?? edition.now;
  edition.first ||= edition.now;
  const answer = await response.json().catch(() => ({}));
  if (!response.ok) throw new ApiError(response.status, answer.error ?? `The scheduler returned HTTP status ${response.status}.`);
  return answer;
}

/**
 * Builds a query string, leaving out empty values.
 * @param {Record<string, string | number | null | undefined>} values
 */
export function query(values) {
  const kept = Object.entries(values).filter(([, value]) => value !== "" && value !== null && value !== undefined && value !== 0);
  const text = new URLSearchParams(kept.map(([name, value]) => [name, String(value)])).toString();
  return text && `?${text}`;
}

const UNITS = /** @type {const} */ ([["d", 86_400], ["h", 3_600], ["min", 60], ["s", 1]]);

/**
 * "2 d 3 h", "4 min 10 s".
 * @param {number} ms
 */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  const first = UNITS.findIndex(([, size]) => seconds >= size);
  if (first < 0) return "0 s";
  const [unit, size] = UNITS[first];
  const next = UNITS[first + 1];
  const rest = next ? Math.floor((seconds % size) / next[1]) : 0;
  return `${Math.floor(seconds / size)} ${unit}${next && rest > 0 ? ` ${rest} ${next[0]}` : ""}`;
}

/** Shared, because creating a formatter is slow. */
const TIMES = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "medium" });

/**
 * @param {number} ms
 */
export const moment = (ms) => TIMES.format(ms);

/**
 * A relative time.
 * @param {number} ms
 */
export function ago(ms) {
  if (!ms) return "";
  return el("time", { datetime: new Date(ms).toISOString(), title: moment(ms) }, `${duration(Date.now() - ms)} ago`);
}

/**
 * @param {number} count
 */
export function bytes(count) {
  const steps = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const step = count > 0 ? Math.min(5, Math.floor(Math.log2(count) / 10)) : 0;
  const value = count / 2 ** (10 * step);
  return `${value >= 10 || step === 0 ? Math.round(value) : value.toFixed(1)} ${steps[step]}`;
}

/**
 * @param {number} n
 */
export const count = (n) => n.toLocaleString("en");

/**
 * A count with its noun, such as "1 node" or "2 nodes".
 * @param {number} n
 * @param {string} noun
 */
export const counted = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;

/**
 * A state badge with colour, shape and text.
 * @param {string} name
 * @param {string} [text]
 */
export const state = (name, text) => el("span", { class: `state ${name}` }, text ?? name);

/**
 * @param {string} label
 * @param {Child} [text]
 */
export const jobLink = (label, text) => el("a", { href: `/jobs/${encodeURIComponent(label)}` }, text || label);

/**
 * @typedef {[title: string, cell: (row: any, index: number) => Child, kind?: string]} Column `kind`: classes of its cells
 */

/**
 * A table with a row for each of `rows`.
 * @param {string} caption for screen readers
 * @param {Column[]} columns
 * @param {any[]} rows
 */
export function table(caption, columns, rows) {
  const head = columns.map(([title, , kind]) => el("th", { scope: "col", class: kind }, title || el("span", { class: "skip" }, "Actions")));
  const line = (/** @type {any} */ row, /** @type {number} */ i) =>
    el("tr", {}, columns.map(([, cell, kind]) => el("td", { class: kind }, cell(row, i))));
  return el("table", { "aria-label": caption }, el("thead", {}, el("tr", {}, head)), el("tbody", {}, rows.map(line)));
}

/**
 * Pagination links.
 * @param {{ from: number, page: number, found: number }} list
 * @param {(from: number) => string} address
 */
export function pager({ from, page, found }, address) {
  if (found <= page && from === 0) return null;
  const last = Math.min(from + page, found);
  return el("nav", { class: "tools", "aria-label": "Pagination" },
    from > 0 && el("a", { href: address(Math.max(0, from - page)) }, "← previous"),
    el("span", { class: "quiet" }, found > from ? `${count(from + 1)} to ${count(last)} of ${count(found)}` : `${count(found)} in total`),
    last < found && el("a", { href: address(last) }, "next →"));
}

/**
 * Filter links, one of which is selected.
 * @param {string} label
 * @param {[text: Child, address: string, chosen: boolean][]} all
 */
export const choices = (label, all) =>
  el("ul", { class: "choices", "aria-label": label },
    all.map(([text, address, chosen]) => el("li", {}, el("a", { href: address, "aria-current": chosen && "true" }, text))));

/**
 * A search field that filters a list as the user types.
 * @param {string} label
 * @param {string} value
 * @param {(text: string) => void} changed
 */
export function searchField(label, value, changed) {
  let timer = 0;
  const field = el("input", { type: "search", "aria-label": label, placeholder: label, value, "data-own": true, id: "find", spellcheck: "false" });
  field.oninput = () => {
    clearTimeout(timer);
    timer = window.setTimeout(() => changed(field.value), 150);
  };
  return field;
}

/**
 * A stacked bar.
 * @param {string} label
 * @param {[kind: string, size: number][]} parts
 * @param {string} [kind]
 */
export function bar(label, parts, kind = "") {
  const all = parts.reduce((sum, [, size]) => sum + size, 0) || 1;
  let at = 0;
  const pieces = parts.filter(([, size]) => size > 0).map(([name, size]) => {
    const piece = svg("rect", { class: name, x: (at / all) * 1000, y: 0, width: (size / all) * 1000, height: 10 });
    at += size;
    return piece;
  });
  return svg("svg", { class: `bar ${kind}`, viewBox: "0 0 1000 10", preserveAspectRatio: "none", role: "img", "aria-label": label }, pieces);
}

/**
 * Shows a dialog with a reason field. Resolves to the form's values, or `null` if cancelled.
 * @param {string} title
 * @param {Child} what an explanation, or named input fields
 * @param {string} verb
 * @param {string} [kind] of the button
 * @returns {Promise<Record<string, string> | null>}
 */
export function showDialog(title, what, verb, kind = "ends") {
  return new Promise((resolve) => {
    const reason = el("input", { name: "reason", maxlength: "200", autocomplete: "off" });
    const cancel = el("button", { value: "", type: "submit", formnovalidate: true }, "Cancel");
    const go = el("button", { value: "yes", type: "submit", class: kind }, verb);
    // Enter presses the first button, so that one must not be destructive.
    const form = el("form", { method: "dialog" },
      el("h2", { id: "asked" }, title),
      what,
      el("label", {}, "Reason (for the audit log)", reason),
      el("div", { class: "tools" }, kind === "ends" ? [cancel, go] : [go, cancel]));
    const dialog = el("dialog", { "aria-labelledby": "asked" }, form);
    dialog.onclose = () => {
      dialog.remove();
      const said = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value)]));
      resolve(dialog.returnValue === "yes" ? said : null);
    };
    document.body.append(dialog);
    dialog.showModal();
    (form.querySelector("input") ?? reason).focus();
  });
}

/**
 * Asks for confirmation. Resolves to the reason, or `null` if cancelled.
 * @param {string} title
 * @param {string} what the consequence
 * @param {string} verb
 */
export const confirmAction = async (title, what, verb) => (await showDialog(title, el("p", {}, what), verb))?.reason ?? null;
