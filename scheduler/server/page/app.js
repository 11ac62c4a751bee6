// Routing, login and the polling loop, including retries while the scheduler is unreachable.

import { ask, closeSession, duration, edition, el, fill, moment, openSession, ApiError } from "./parts.js";
import { overview } from "./overview.js";
import { jobs } from "./jobs.js";
import { job } from "./job.js";
import { compare } from "./metrics.js";
import { queue } from "./queue.js";
import { nodes } from "./nodes.js";
import { files } from "./files.js";
import { goodput } from "./goodput.js";
import { accounts, audit } from "./records.js";

/**
 * @typedef {object} Me the logged-in user
 * @property {string} user
 * @property {string} role
 * @property {number} expires
 * @property {boolean} only_own
 * @property {boolean} steers_nodes
 */
/**
 * @typedef {object} Route the parsed URL
 * @property {URLSearchParams} query
 * @property {string} name the path parameter
 * @property {AbortSignal} signal aborted when the user leaves the page
 */
/**
 * @typedef {object} Controls the user and the navigation functions
 * @property {Me} me
 * @property {() => void} again reloads immediately
 * @property {(address: string) => void} narrow changes the URL without adding a history entry
 */
/** @typedef {Route & Controls} PageContext */
/**
 * @typedef {object} Page
 * @property {string} title
 * @property {number} every the polling interval in milliseconds; 0 loads only once
 * @property {(wanted: Route) => Promise<any>} load
 * @property {(found: any, place: PageContext) => import("./parts.js").Child} show
 */

/** @type {[path: RegExp, page: Page][]} */
const PAGES = [
  [/^\/$/, overview],
  [/^\/jobs$/, jobs],
  [/^\/jobs\/([^/]+)$/, job],
  [/^\/compare$/, compare],
  [/^\/queue$/, queue],
  [/^\/nodes$/, nodes],
  [/^\/files$/, files],
  [/^\/accounts$/, accounts],
  [/^\/goodput$/, goodput],
  [/^\/audit$/, audit],
];

/** The maximum retry delay while the scheduler is unreachable. */
const MAX_RETRY_DELAY = 10_000;

const main = /** @type {HTMLElement} */ (document.getElementById("main"));
const news = /** @type {HTMLElement} */ (document.getElementById("news"));
const who = /** @type {HTMLElement} */ (document.getElementById("who"));
const menu = /** @type {HTMLElement} */ (document.getElementById("pages"));

/** @type {Me | null} */
let me = null;
let life = new AbortController();
/** Why the login link in the address was refused. */
let linkProblem = "";
/** Whether `news` reports an outage, which may have begun on another page. */
let showsOutage = false;

/**
 * Waits, but returns early on a reload request or when the tab becomes visible.
 * @param {number} ms
 * @param {AbortSignal} signal
 */
function pause(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", look);
      signal.removeEventListener("abort", end);
      wake = () => {};
      resolve(null);
    };
    // A hidden tab does not poll.
    const look = () => !document.hidden && end();
    const timer = setTimeout(() => !document.hidden && end(), ms);
    document.addEventListener("visibilitychange", look);
    signal.addEventListener("abort", end);
    wake = end;
  });
}
let wake = () => {};

/** Shows the page for the current URL, and refreshes it until the next navigation. */
async function show() {
  life.abort();
  life = new AbortController();
  const { signal } = life;
  const path = location.pathname.replace(/(.)\/$/, "$1");
  const found = PAGES.map(([pattern, page]) => ({ page, match: pattern.exec(path) })).find(({ match }) => match);
  for (const link of menu.querySelectorAll("a")) {
    const at = link.getAttribute("href") ?? "";
    const chosen = at === path || (at !== "/" && path.startsWith(`${at}/`));
    if (chosen) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  if (!found) {
    title("Not found");
    fill(main, el("h1", {}, "Page not found"), el("p", {}, el("a", { href: "/" }, "Go to the overview")));
    return;
  }
  const { page, match } = found;
  title(page.title);
  let failures = 0;
  // Set when the response in flight is already out of date.
  let due = false;
  while (!signal.aborted) {
    due = false;
    try {
      const wanted = { query: new URLSearchParams(location.search), name: decodeURIComponent(match?.[1] ?? ""), signal };
      // Send both requests in parallel, because round trips are slow on mobile networks.
      const loading = page.load(wanted);
      loading.catch(() => {});
      me ??= /** @type {Me} */ (await ask("/api/me", { signal }));
      showUser();
      const place = {
        ...wanted,
        me,
        again: () => { due = true; wake(); },
        narrow: (/** @type {string} */ address) => { history.replaceState(null, "", address); due = true; wake(); },
      };
      const answer = await loading;
      if (signal.aborted) return;
      if (!due) fill(main, page.show(answer, place));
      if (showsOutage) fill(news);
      [failures, showsOutage, linkProblem] = [0, false, ""];
    } catch (error) {
      if (signal.aborted) return;
      if (!(error instanceof ApiError)) throw error;
      if (error.status === 401) return logIn(error.message);
      if (error.status > 0 && error.status < 500) {
        fill(main, el("h1", {}, page.title), el("p", { class: "bad" }, error.message));
        return;
      }
      [failures, showsOutage] = [failures + 1, true];
      const link = error.status === 503 ? (await ask("/api/elsewhere", { signal }).catch(() => ({}))).link : null;
      fill(news, `${error.message} `, link ? el("a", { href: link + location.pathname + location.search }, "Open the leader's web UI.")
        : "The data shown may be out of date. This page reconnects automatically.");
    }
    if (page.every === 0 && failures === 0 && !due) await pause(2 ** 31 - 1, signal);
    else if (!due) await pause(failures ? Math.min(MAX_RETRY_DELAY, 500 * 2 ** failures) : page.every, signal);
  }
}

/** @param {string} name */
function title(name) {
  document.title = `${name} · Firefly`;
}

function showUser() {
  menu.hidden = me === null;
  if (!me) return fill(who);
  const left = duration(me.expires - Date.now());
  const text = el("span", { class: "quiet", title: `Session expires ${moment(me.expires)}, in ${left}` }, `${me.user} (${me.role})`);
  const leave = async () => {
    await closeSession();
    me = null;
    await show();
  };
  fill(who, text, el("button", { class: "plain", onclick: leave }, "Log out"));
}

/**
 * Shows the login form, and then the requested page.
 * @param {string} why
 */
function logIn(why) {
  life.abort();
  me = null;
  showUser();
  title("Log in");
  fill(news);
  const field = el("input", { type: "password", id: "token", required: true, autocomplete: "current-password", spellcheck: "false" });
  const said = el("p", { class: "bad", role: "alert", id: "why" }, linkProblem || (why === "log in first" ? "" : why));
  linkProblem = "";
  const enter = async (/** @type {Event} */ event) => {
    event.preventDefault();
    try {
      await openSession(field.value);
      await show();
    } catch (error) {
      fill(said, error instanceof ApiError ? error.message : String(error));
      field.focus();
    }
  };
  const open = !isSecureContext && el("p", { class: "notice bad" },
    "This connection is not encrypted: your token could be intercepted. Ask your administrator for an https address.");
  main.replaceChildren(el("div", { class: "login" },
    el("h1", {}, "Log in"),
    el("form", { onsubmit: enter }, el("label", { for: "token" }, "Your token"), field, said, el("button", { class: "main" }, "Log in")),
    el("p", { class: "quiet" }, "An administrator creates tokens with ", el("code", {}, "ff token create NAME"), "."),
    el("p", { class: "quiet" }, "If you have command-line access, ", el("code", {}, "ff dashboard"), " prints a login link."),
    open || null));
  field.focus();
}

/** Logs in with a link from `ff dashboard`. The token is in the fragment, which browsers never send. */
async function enterByLink() {
  const entry = location.hash.slice(1);
  if (!entry.startsWith("fft_")) return;
  history.replaceState(null, "", location.pathname + location.search);
  try {
    await openSession(entry);
    me = null;
    fill(news);
  } catch (error) {
    const why = error instanceof ApiError && error.status !== 401 ? error.message : "This login link has expired or was already used.";
    linkProblem = `${why} \`ff dashboard\` prints a new one.`;
    fill(news, linkProblem);
  }
}

document.addEventListener("click", (event) => {
  const link = event.target instanceof Element ? event.target.closest("a") : null;
  const other = event.ctrlKey || event.metaKey || event.shiftKey || event.altKey || event.button !== 0;
  if (!link || other || link.origin !== location.origin || link.hash) return;
  // The scheduler has been upgraded, so let the browser load the new version.
  if (edition.now !== edition.first) return;
  event.preventDefault();
  const before = location.pathname;
  history.pushState(null, "", link.href);
  if (location.pathname !== before) {
    scrollTo(0, 0);
    main.focus({ preventScroll: true });
    main.replaceChildren();
  }
  void show();
});
// A login link that is pasted into an open tab changes only the fragment, which also fires this event.
addEventListener("popstate", async () => {
  main.replaceChildren();
  await enterByLink();
  await show();
});

await enterByLink();
await show();
