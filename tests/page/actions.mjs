// Browser tests that each action has the effect that it names, as the commands report it.

import assert from "node:assert/strict";

/** A log of 3,000 lines, which gets 7,000 more once the file `go` exists. */
const LONG_LOG = (go) => `seq 3000; until [ -e ${go} ]; do sleep 0.1; done; for i in 3 4 5 6 7 8 9; do seq \${i}001 $((i+1))000; sleep 0.3; done`;

export async function actions(page, run, state) {
  const address = new URL(page.url()).origin;
  const named = (name) => run("job", "ls", "--all").split("\n").filter((line) => line.includes(` ${name} `));

  // Enter confirms a dialog.
  const first = run("job", "submit", "--name", "twice", "--", "sh", "-c", "echo first output; sleep 600");
  await page.goto(`${address}/jobs/twice`);
  await page.getByRole("button", { name: "Stop …" }).click();
  await page.keyboard.type("by Enter\n");
  await page.locator(".title .stopped").waitFor();

  // A second click submits nothing, although the page has refreshed. The page stays with its job.
  for (let click = 0; click < 2; click += 1) {
    await page.getByRole("button", { name: "Run again" }).click();
    await page.getByText("Submitted as").waitFor();
    await page.waitForTimeout(2500);
  }
  assert.equal(named("twice").length, 2);
  assert.equal(await page.locator("h1 .quiet").innerText(), first);
  run("job", "stop", "twice");

  // A time in the dialog schedules maintenance, also on a cordoned node.
  await page.goto(`${address}/nodes`);
  for (const [button, year] of [["Cordon or drain … n2", 2040], ["Maintenance … n2", 2041]]) {
    await page.getByRole("button", { name: button }).click();
    await page.getByLabel("start", { exact: true }).fill(`${year}-06-15T12:00`);
    await page.keyboard.press("Enter");
    await page.getByRole("cell", { name: new RegExp(String(year)) }).waitFor();
    if (year === 2040) assert.doesNotMatch(run("node", "ls"), /cordoned|drain/);
    await page.getByRole("button", { name: "Cancel the maintenance of n2" }).click();
    await page.getByRole("heading", { name: "Maintenance" }).waitFor({ state: "detached" });
    run("node", year === 2040 ? "cordon" : "uncordon", "n2");
  }
  await page.goto(`${address}/audit`);
  await page.getByRole("row").filter({ hasText: /drop maintenance.*n2 from 2040-06-1\d.* until 2040/ }).waitFor();

  // Earlier lines continue without a gap after the oldest ones were dropped.
  run("job", "submit", "--name", "long-log", "--", "sh", "-c", LONG_LOG(`${state}/go`));
  await page.goto(`${address}/jobs/long-log`);
  const log = page.getByRole("log", { name: "Output" });
  await log.getByText("3000", { exact: true }).waitFor();
  run("run", "--", "touch", `${state}/go`);
  await log.getByText("10000", { exact: true }).waitFor();
  const numbers = async () => (await log.locator("p > span:last-child").allTextContents()).map(Number).filter(Boolean);
  const [oldest] = await numbers();
  await page.getByRole("button", { name: "Earlier lines" }).click();
  await log.getByText(String(oldest - 1), { exact: true }).waitFor();
  assert.deepEqual((await numbers()).filter((number, at, all) => at > 0 && number !== all[at - 1] + 1), []);

  // A used login link says so, and a new one works in the same tab.
  const link = run("dashboard");
  const [one, other] = await Promise.all([0, 1].map(async () => (await page.context().browser().newContext()).newPage()));
  await one.goto(link);
  await one.getByRole("button", { name: "Log out" }).waitFor();
  await other.goto(link);
  await other.getByText("This login link has expired or was already used.").waitFor();
  await other.goto(run("dashboard"));
  await other.getByRole("button", { name: "Log out" }).waitFor();
  assert.doesNotMatch(other.url(), /fft_/);
  await Promise.all([one, other].map((each) => each.context().close()));
}
