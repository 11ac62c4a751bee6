// Browser tests of goodput, incidents and slow nodes.

import assert from "node:assert/strict";

/** Saves at step 2, hangs after step 10, and then makes steps 3 to 12 in its second attempt. */
const TRAINER = `
  for step in $(seq $((\${FIREFLY_RESUME_STEP:-0} + 1)) 12); do
    sleep 0.2
    echo "step $step" >"$FIREFLY_CONTROL/say"
    if [ "$step" = 2 ]; then sleep 0.5; echo "saved 2" >"$FIREFLY_CONTROL/say"; fi
    if [ "$step" = 10 ] && [ -z "$FIREFLY_RESUME_STEP" ]; then kill -STOP $$; fi
  done`;

/**
 * Runs all tests on a cluster with a free node. `page` is logged in as root, and `run` calls `ff`.
 * @returns {Promise<string[]>} the paths of the pages that it has filled
 */
export async function incidents(page, run) {
  const address = new URL(page.url()).origin;
  const job = run("job", "submit", "--name", "hangs-once", "--grace=0", "--on-hang", "restart", "--hang-timeout", "5s", "--max-restarts", "1", "--", "sh", "-c", TRAINER);
  run("job", "wait", job);

  await page.goto(`${address}/jobs?state=all&find=hangs-once`);
  await page.getByRole("link", { name: "hang", exact: true }).click();
  await page.getByRole("heading", { name: "hang in attempt 1" }).waitFor();
  await page.locator("#stacks").getByText(/sh.* in rank 0/).waitFor();
  await page.getByRole("navigation", { name: "Job" }).getByRole("link", { name: "Goodput" }).click();
  const parts = page.getByRole("table", { name: "Allocated time" });
  for (const name of ["productive", "repeated steps (8)", "checkpoints", "hangs"]) await parts.getByRole("cell", { name, exact: true }).waitFor();
  const shares = (await parts.locator("td:nth-child(2)").allInnerTexts()).map(parseFloat);
  assert(Math.abs(shares.reduce((sum, share) => sum + share) - 100) < 0.5, `the shares do not add up: ${shares}`);
  assert.equal(await page.getByRole("table", { name: "Goodput of each attempt" }).locator("tbody tr").count(), 2);

  await page.getByRole("navigation", { name: "Pages" }).getByRole("link", { name: "Goodput" }).click();
  await page.getByRole("table", { name: "Losses by user" }).getByRole("row", { name: /root hangs/ }).waitFor();
  await straggler(page, address, job);
  return [`/jobs/${job}?tab=goodput`, `/jobs/${job}?tab=incidents`, "/goodput"];
}

/** A straggler needs torch and a slow node needs several such jobs, so this test adds them to the API's responses. */
async function straggler(page, address, job) {
  const patch = (path, change) => page.route(address + path, async (route) => {
    const json = await (await route.fetch()).json();
    change(json);
    await route.fulfill({ json });
  });
  const location = "<b>train.py</b>:42 in forward";
  await patch(`/api/jobs/${job}`, (json) =>
    Object.assign(json.incidents[0], { kind: "straggler", ongoing: true, rank: 3, cause: "gc", slowdown: 0.2, location, lines: ["<b>rank 3</b> is slow"] }));
  await page.goto(`${address}/jobs/${job}`);
  const card = page.locator(".incident").filter({ hasText: "straggler, ongoing" });
  for (const text of ["3", "gc", "20 %", location, "<b>rank 3</b> is slow"]) await card.getByText(text, { exact: true }).waitFor();

  await patch("/api/nodes", (json) => (json.nodes[0].slow = "slow in 3 jobs"));
  await page.goto(`${address}/nodes`);
  await page.getByRole("row", { name: /n1.*slow in 3 jobs/ }).waitFor();
  await patch("/api/overview", (json) => json.slow.push({ node: "n1", host: "a", slow: "slow in 3 jobs" }));
  await page.goto(address);
  await page.getByRole("table", { name: "Slow nodes" }).getByRole("link", { name: "n1" }).waitFor();
  await page.unrouteAll({ behavior: "ignoreErrors" });
}
