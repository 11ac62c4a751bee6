// Browser tests of an array's results.

import assert from "node:assert/strict";

const RATES = ["0.003", "0.01", "0.3"];

/** It needs no torch, because it calls the probe's own writers. Job 2 logs nothing. */
const TRAINER = `
import os, sys
sys.path.append(os.path.dirname(os.environ["LD_PRELOAD"]))
from _firefly_probe import results
index = int(os.environ["FIREFLY_ARRAY_INDEX"])
sys.argv += ["--seed", "1", "--lr", ${JSON.stringify(RATES)}[index]]
scalars = results.Scalars()
scalars.record_arguments()
for loss in [[5, 3, 3.5], [5, 2, 4], []][index]:
    scalars.add({"<b>val-loss</b>": loss})`;

/** @returns {Promise<string[]>} the paths of the pages that it has filled */
export async function sweep(page, run) {
  const address = new URL(page.url()).origin;
  run("job", "submit", "--name", "rates", "--array", "3", "--", "python3", "-c", TRAINER);
  run("job", "wait", "rates");
  await page.goto(`${address}/jobs/rates`);
  for (const [statistic, direction, order] of [["min", "ascending", "102"], ["min", "descending", "012"], ["last", "ascending", "012"]]) {
    const name = `<b>val-loss</b> (${statistic})`;
    await page.getByRole("link", { name }).click();
    await page.locator(`th[aria-sort=${direction}]`).filter({ hasText: name }).waitFor();
    assert.deepEqual(await page.locator(".results td:nth-child(3)").allInnerTexts(), [...order].map((at) => `--lr ${RATES[at]}`));
  }
  await page.getByRole("link", { name: "arguments" }).click();
  await page.locator("th[aria-sort=ascending]").filter({ hasText: "arguments" }).waitFor();
  await page.getByRole("cell", { name: `--lr ${RATES[0]}` }).waitFor();
  assert.deepEqual(await page.locator(".results td:nth-child(3)").allInnerTexts(), RATES.map((rate) => `--lr ${rate}`));
  await page.goto(`${address}/compare?jobs=rates`);
  await page.getByText(/\[1\] --lr 0.01/).first().waitFor();
  return ["/jobs/rates"];
}
