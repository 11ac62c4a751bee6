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

/** @type {WeakSet<Element>} */
const widgets = new WeakSet();

/**
 * Marks an element that updates itself, such as a log. `fill` keeps it or replaces it, but never patches it.
 * Pass it directly to `fill`: putting it into a new parent would reset its scroll position.
 * @template {Element} T
 * @param {T} element
 */
export function widget(element) {
  widgets.add(element);
  return element;
}

/**
 * Patches `old` to match `fresh`. Unchanged nodes stay, which preserves focus, selection and scroll positions.
 * @param {ChildNode} old
 * @param {Node} fresh
 */
function patch(old, fresh) {
  if (old === fresh) return;
  if (old instanceof Text && fresh instanceof Text) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  if (!(old instanceof Element) || !(fresh instanceof Element) || old.nodeName !== fresh.nodeName || old.id !== fresh.id
    || widgets.has(old) || widgets.has(fresh)) {
    old.replaceWith(fresh);
    return;
  }
  // These elements update themselves, such as an input field.
  if (old.hasAttribute("data-own")) return;
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  if (old instanceof HTMLInputElement && old.type === "checkbox") old.checked = fresh.hasAttribute("checked");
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

/** The key of the session token in `localStorage`, which other ports of the host cannot read. */
const SESSION = "firefly-session";

/**
 * Exchanges a user token or the token of a login link for a session.
 * @param {string} token
 */
export async function openSession(token) {
  localStorage.setItem(SESSION, (await ask("/api/session", { send: { token } })).session);
}

export async function closeSession() {
  await ask("/api/session", { method: "DELETE" }).catch(() => null);
  localStorage.removeItem(SESSION);
}

/**
 * Sends a request with the session token. Throws an `ApiError` unless it succeeds.
 * @param {string} path
 * @param {RequestInit} options
 */
export async function request(path, options) {
  const session = localStorage.getItem(SESSION);
  let response;
  try {
    response = await fetch(path, { ...options, headers: session ? { [SESSION]: session } : {}, cache: "no-store" });
  } catch {
    throw new ApiError(0, "The scheduler is not responding.");
  }
  edition.now = response.headers.get("firefly-page") ?? edition.now;
  edition.first ||= edition.now;
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({}));
  throw new ApiError(response.status, error ?? `The scheduler returned HTTP status ${response.status}.`);
}

/**
 * Sends an API request, and parses the JSON response.
 * @param {string} path
 * @param {{ method?: string, send?: object, signal?: AbortSignal }} [options]
 * @returns {Promise<any>}
 */
export async function ask(path, { method, send, signal } = {}) {
  // A suspended server accepts connections but never responds.
  const timeout = AbortSignal.timeout(REQUEST_TIMEOUT);
  const response = await request(path, {
    method: method ?? (send ? "POST" : "GET"),
    body: send ? JSON.stringify(send) : null,
    signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
  });
  return response.json().catch(() => {
    throw new ApiError(0, "The scheduler's response was incomplete.");
  });
}

/**
 * Resolves once the tab is visible. Browsers limit connections per server, so polls in many
 * hidden tabs would block all other requests.
 * @param {AbortSignal} signal
 */
export const tabVisible = (signal) => new Promise((resolve) => {
  const check = () => {
    if (document.hidden && !signal.aborted) return;
    document.removeEventListener("visibilitychange", check);
    signal.removeEventListener("abort", check);
    resolve(null);
  };
  document.addEventListener("visibilitychange", check);
  signal.addEventListener("abort", check);
  check();
});

/**
 * The current URL with some parameters changed. It leads to the first page of a list, unless `from` is given.
 * @param {Record<string, string | number>} changes
 */
export const withQuery = (changes) =>
  location.pathname + query({ ...Object.fromEntries(new URLSearchParams(location.search)), from: 0, ...changes });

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

const CLOCK = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
const DAYS = new Intl.DateTimeFormat([], { month: "short", day: "numeric" });

/** "14:05:09". @param {number} ms */
export const clock = (ms) => CLOCK.format(ms);

/** "Mar 7". @param {number} ms */
export const day = (ms) => DAYS.format(ms);

/**
 * A job's expected start.
 * @param {number | null} ms
 */
export function expectedStart(ms) {
  if (!ms) return el("span", { class: "quiet", title: "It waits for a job without a time limit or for more nodes, or it is too far back in the queue." }, "unknown");
  // Dates end long before the largest time limit does.
  if (ms - Date.now() > 31_536_000_000) return "in over a year";
  return el("time", { datetime: new Date(ms).toISOString(), title: moment(ms) }, ms - Date.now() < 1000 ? "now" : `in ${duration(ms - Date.now())}`);
}

/** Quotes a word so that the command can be pasted into a shell. @param {string} word */
export const shellWord = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** The names that `ff run --priority` accepts. */
const PRIORITIES = new Map([[50, "extreme"], [40, "very-high"], [30, "high"], [20, "above-normal"], [10, "normal"], [5, "below-normal"], [0, "low"]]);

/** @param {number} priority */
export const priorityName = (priority) => PRIORITIES.get(priority) ?? String(priority);

/**
 * A relative time, in its largest unit.
 * @param {number} ms
 */
export function ago(ms) {
  if (!ms) return "";
  return el("time", { datetime: new Date(ms).toISOString(), title: moment(ms) }, `${duration(Date.now() - ms).split(" ", 2).join(" ")} ago`);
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
 * A message in which job ids are links.
 * @param {string} text
 */
export const withJobLinks = (text) =>
  text.split(/(?<![\w/.-])(j\d+(?:\[\d+\])?)(?![\w/-])/).map((piece, i) => (i % 2 ? jobLink(piece) : piece));

/**
 * @typedef {[title: string, cell: (row: any, index: number) => Child, kind?: string, sort?: string]} Column
 * `kind` has the classes of its cells. `sort` is the API's sort key for the first click; a leading "-" means descending.
 */

/** @param {Column} column */
function columnHeader([title, , kind, sort]) {
  if (!sort) return el("th", { scope: "col", class: kind }, title || el("span", { class: "skip" }, "Actions"));
  const key = sort.replace(/^-/, "");
  const current = new URLSearchParams(location.search).get("sort");
  const [direction, next] = current === key ? ["ascending", `-${key}`] : current === `-${key}` ? ["descending", key] : [null, sort];
  return el("th", { scope: "col", class: kind, "aria-sort": direction }, el("a", { href: withQuery({ sort: next }) }, title));
}

/**
 * A table with a row for each of `rows`.
 * @param {string} caption for screen readers
 * @param {Column[]} columns
 * @param {any[]} rows
 */
export function table(caption, columns, rows) {
  const line = (/** @type {any} */ row, /** @type {number} */ i) =>
    el("tr", {}, columns.map(([, cell, kind]) => el("td", { class: kind }, cell(row, i))));
  return el("table", { "aria-label": caption }, el("thead", {}, el("tr", {}, columns.map(columnHeader))), el("tbody", {}, rows.map(line)));
}

/**
 * Pagination links.
 * @param {{ from: number, page: number, found: number }} list
 */
export function pager({ from, page, found }) {
  if (found <= page && from === 0) return null;
  const last = Math.min(from + page, found);
  return el("nav", { class: "tools", "aria-label": "Pagination" },
    from > 0 && el("a", { href: withQuery({ from: Math.max(0, from - page) }) }, "← previous"),
    el("span", { class: "quiet" }, found > from ? `${count(from + 1)} to ${count(last)} of ${count(found)}` : `${count(found)} in total`),
    last < found && el("a", { href: withQuery({ from: last }) }, "next →"));
}

/**
 * Links that set one parameter of the URL. One of them is selected.
 * @param {string} label
 * @param {string} parameter
 * @param {readonly (readonly [value: string | number, text: string])[]} options
 * @param {string | number} [selected] by default the parameter's value
 */
export const choices = (label, parameter, options, selected = new URLSearchParams(location.search).get(parameter) ?? "") =>
  el("ul", { class: "choices", "aria-label": label }, options.map(([value, text]) =>
    el("li", {}, el("a", { href: withQuery({ [parameter]: value }), "aria-current": value === selected && "true" }, text))));

/** The filter for the user's own jobs. */
export const ownerChoices = () => choices("Owner", "mine", [["", "everyone"], ["1", "mine"]]);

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
 * Shows a dialog. Resolves to the form's values, or `null` if cancelled.
 * @param {string} title
 * @param {Child} what an explanation, or named input fields
 * @param {string} verb
 * @param {string} [kind] the class of the button
 * @returns {Promise<Record<string, string> | null>}
 */
export function showDialog(title, what, verb, kind = "ends") {
  return new Promise((resolve) => {
    const reason = el("input", { name: "reason", maxlength: "200", autocomplete: "off" });
    const cancel = el("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
    const go = el("button", { value: "yes", type: "submit", class: kind }, verb);
    const form = el("form", { method: "dialog" },
      el("h2", { id: "asked" }, title),
      what,
      el("label", {}, "Reason (for the audit log)", reason),
      el("div", { class: "tools" }, cancel, go));
    const dialog = el("dialog", { "aria-labelledby": "asked" }, form);
    dialog.onclose = () => {
      dialog.remove();
      const said = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value)]));
      resolve(dialog.returnValue === "yes" ? said : null);
    };
    document.body.append(dialog);
    dialog.showModal();
    form.querySelector("input").focus();
  });
}

/**
 * Asks for confirmation. Resolves to the reason, or `null` if cancelled.
 * @param {string} title
 * @param {string} what the consequence
 * @param {string} verb
 */
export const confirmAction = async (title, what, verb) => (await showDialog(title, el("p", {}, what), verb))?.reason ?? null;

/**
 * The problems that `ff status --check` reports, if there are any.
 * @param {string[] | null} problems Null while they are being checked.
 */
export function attention(problems) {
  if (!problems?.length) return false;
  return el("section", {}, el("p", {}, state("suspending", "the cluster needs attention")),
    el("ul", { class: "because" }, problems.map((line) => el("li", {}, line))));
}
