// Lighthouse scores of each page, on desktop and mobile (`make page-test`).

import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

const LEAST = 95;
const CATEGORIES = ["accessibility", "performance", "best-practices"];
/** A score that is too low is one only if it stays so: others may use the machine. */
const TRIES = 5;

const library = new URL("../../.cache/page/node_modules/", import.meta.url);
const { default: lighthouse } = await import(new URL("lighthouse/core/index.js", library).href);
const { default: desk } = await import(new URL("lighthouse/core/config/desktop-config.js", library).href);
const { throttling } = await import(new URL("lighthouse/core/config/constants.js", library).href);

/**
 * The machines whose scores these are, by lighthouse's own measure of a processor: its docs ask to reckon from what this one
 * gives now to such a one.
 */
const VIEWS = [
  { view: "desk", config: desk, network: throttling.desktopDense4G, power: 1000 },
  { view: "phone", config: undefined, network: throttling.mobileSlow4G, power: 440 },
];
/** Of this machine, when it was last looked at. */
let power = 1000;

/**
 * Each page by one score for each category. Who is shown them has logged in by `link`, and has not on the first.
 * @returns {Promise<string[]>} what is too low, and why
 */
export async function scores(chromium, options, link, paths, screenshots) {
  const folder = mkdtempSync(join(tmpdir(), "firefly-scores-"));
  const context = await chromium.launchPersistentContext(folder, { ...options, args: [...options.args, "--remote-debugging-port=0"] });
  const port = Number(readFileSync(join(folder, "DevToolsActivePort"), "utf8").split("\n")[0]);
  const faults = [];
  try {
    const [logIn, ...pages] = paths;
    const look = async (path) => {
      for (const as of VIEWS) {
        const { low, all } = await best(new URL(path, link).href, port, as, join(screenshots, `${as.view}.json`));
        console.log(`  ${as.view.padEnd(5)} ${path.padEnd(18)} ${all.join("  ")}`);
        faults.push(...low.map((why) => `lighthouse: ${as.view} ${path}: ${why}`));
      }
    };
    console.log(`lighthouse, ${CATEGORIES.join(", ")}:`);
    await look(logIn);
    const page = await context.newPage();
    await page.goto(link);
    await page.getByRole("button", { name: "Log out" }).waitFor();
    await page.goto("about:blank");
    for (const path of pages) await look(path);
    // If Lighthouse had cleared the session, all scores would be those of the login form.
    await page.goto(new URL("/", link).href);
    await page.getByRole("button", { name: "Log out" }).waitFor();
  } finally {
    await context.close();
    rmSync(folder, { recursive: true, force: true });
  }
  return faults;
}

/** The best of some tries, with what is still too low in it. */
async function best(address, port, as, file) {
  let found = { low: [], all: [] };
  for (let left = TRIES; left > 0; left -= 1) {
    const flags = {
      port, onlyCategories: CATEGORIES, logLevel: "error",
      throttling: { ...as.network, cpuSlowdownMultiplier: power / as.power },
    };
    const { lhr } = await lighthouse(address, flags, as.config);
    const { categories, audits, environment, runtimeError } = lhr;
    // Chromium sometimes loses the start of a trace, and Lighthouse then asks for another run.
    if (runtimeError?.code === "NO_NAVSTART" && left > 1) continue;
    power = environment.benchmarkIndex;
    if (runtimeError) throw new Error(`${address}: ${runtimeError.message}`);
    const score = (name) => Math.round(100 * (categories[name].score ?? 0));
    const why = (name) => categories[name].auditRefs
      .filter(({ id, weight }) => weight > 0 && audits[id].score !== null && audits[id].score < 0.9)
      .map(({ id }) => `${id} ${audits[id].displayValue ?? ""}`.trim());
    found = {
      low: CATEGORIES.filter((name) => score(name) < LEAST).map((name) => `${name} ${score(name)}: ${why(name).join(", ")}`),
      all: CATEGORIES.map((name) => String(score(name)).padStart(3)),
    };
    if (found.low.length === 0) break;
    writeFileSync(file, JSON.stringify(lhr, null, 1));
  }
  return found;
}
