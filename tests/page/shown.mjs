// Readers of the values that a page shows.

/** The rows of a table, each with its texts by column title. */
export async function rows(page, name) {
  const table = page.getByRole("table", { name, exact: true });
  await table.waitFor();
  return table.evaluate(({ rows: [head, ...body] }) =>
    body.map((row) => Object.fromEntries([...row.cells].map((cell, at) => [head.cells[at].textContent, cell.textContent]))));
}

/** The value with this name in a list of facts. */
export const fact = (page, name) => page.locator(".facts div").filter({ has: page.getByText(name, { exact: true }) }).locator("dd");

const UNITS = { h: 3600, m: 60, s: 1 };

/** A duration of the page or of a command, such as "1 min 5 s" or "1m05s". */
export const seconds = (text) => [...text.matchAll(/([\d.]+) ?([hms])/g)].reduce((sum, [, number, unit]) => sum + number * UNITS[unit], 0);
