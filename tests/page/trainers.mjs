// Browser tests that the values which real trainers log are those of the page and of `ff job results`.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { rows } from "./shown.mjs";

const [PYTHON, SCRIPT] = ["../../.cache/trainers/bin/python", "../../python/tests/page_trainers.py"].map((path) => fileURLToPath(new URL(path, import.meta.url)));
const TRAINERS = ["transformers", "trl", "lightning", "plain", "torchless"];

export async function trainers(page, run, state) {
  const script = `set -- ${TRAINERS.join(" ")}; shift $FIREFLY_ARRAY_INDEX; exec ${PYTHON} -B ${SCRIPT} ${state} $1`;
  const array = run("job", "submit", "--name", "trainers", "--array", String(TRAINERS.length), "--", "sh", "-c", script);
  run("job", "wait", array);
  await page.goto(new URL(`/jobs/${array}`, page.url()).href);
  const evaluation = page.getByRole("columnheader", { name: "eval_loss (min)" });
  const { x, width } = await evaluation.boundingBox();
  assert(x + width <= page.viewportSize().width, "the evaluation loss is beyond the edge of the window");

  const [shown, results] = [await rows(page, "Jobs of the array"), run.json("job", "results", array)];
  for (const [at, trainer] of TRAINERS.entries()) {
    assert.deepEqual([shown[at].arguments, results[at].arguments], [trainer, [trainer]]);
    const logged = Object.entries(JSON.parse(readFileSync(join(state, `${trainer}.json`))));
    assert(logged.length > 0);
    for (const [name, pairs] of logged) {
      const [goal, sign] = name.endsWith("accuracy") ? ["max", -1] : ["min", 1];
      const [[step, best]] = pairs.toSorted(([, a], [, b]) => sign * (a - b));
      const [, last] = pairs.at(-1);
      const metric = results[at].metrics[name];
      assert.deepEqual([metric[goal], metric[`${goal}_step`], metric.last], [best, step, last], `${name} of ${trainer}`);
      const rounded = (value) => Number(value.toPrecision(5));
      assert.deepEqual([shown[at][`${name} (${goal})`], shown[at][`${name} (last)`]], [`${rounded(best)} (step ${step})`, `${rounded(last)}`]);
    }
  }
}
