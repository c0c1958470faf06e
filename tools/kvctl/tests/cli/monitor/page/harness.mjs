// Starts `kvctl demo --ui` and headless Chromium, and operates the page as a user would.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, rmSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { delimiter, join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

// Unlike `import`, `require` searches NODE_PATH.
const { chromium } = createRequire(import.meta.url)('playwright-core');

/** The time after which a wait gives up. */
const TIMEOUT_MS = 120_000;
const CHROMIUM_FLAGS = [
  '--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update',
  '--disable-sync', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1',
];

/** Calls `attempt` until it returns a truthy value, and returns that value. */
export async function until(description, attempt) {
  for (const deadline = performance.now() + TIMEOUT_MS; performance.now() < deadline; await sleep(100)) {
    const result = await attempt();
    if (result) return result;
  }
  throw new Error(`timed out waiting until ${description}`);
}

/** Calls `use({page, demo})` with a new demo and an empty browser tab, and stops both afterwards. */
export async function withDemo(kvctl, flags, pageOptions, use) {
  const dir = mkdtempSync(join(tmpdir(), 'page-'));
  const args = ['demo', '--ui', '--json', '--port', '0', '--data-dir', join(dir, 'demo'), ...flags];
  const child = spawn(kvctl, args, { stdio: ['ignore', 'pipe', 'inherit'] });
  const hasExited = () => child.exitCode !== null || child.signalCode !== null;
  const stop = () => hasExited() || (child.kill('SIGINT') && until('the demo has stopped', hasExited));
  const lines = [];
  createInterface(child.stdout).on('line', (line) => lines.push(line));
  let browser;
  try {
    await once(child, 'spawn');
    await until('the demo prints its address', () => lines.length > 0 || hasExited());
    if (lines.length === 0) throw new Error('the demo did not start');
    const executablePath = process.env.PATH.split(delimiter).map((path) => join(path, 'chromium')).find(existsSync);
    browser = await chromium.launch({ executablePath, args: CHROMIUM_FLAGS, timeout: TIMEOUT_MS });
    const page = await browser.newPage(pageOptions);
    page.setDefaultTimeout(TIMEOUT_MS);
    await use({ page, demo: { ...JSON.parse(lines[0]), stop } });
  } finally {
    await browser?.close();
    await stop();
    rmSync(dir, { recursive: true, force: true });
  }
}

/** Sends a request from the console until it succeeds, and returns the values that the page shows. */
export async function send(page, op, key, value = '') {
  await page.fill('#request [name=key]', key);
  await page.fill('#request [name=value]', value);
  await until(`the ${op} of ${key} succeeds`, async () => {
    await page.click(`#request button[value=${op}]`);
    return (await page.locator('#result .outcome').getAttribute('class')).includes('good');
  });
  return page.locator('#result .values .data').allTextContents();
}

/** Waits until the selected shard has a leader other than `former`, and returns its ID. */
export function leader(page, former = null) {
  return until('the page shows a leader', async () => {
    const [id] = await page.locator('#details dt:text-is("Leader") + dd').allTextContents();
    return /^n\d+$/.test(id) && id !== former && id;
  });
}

/** Presses a button of a node, such as Kill, and waits until its card offers `reverse`, such as Restart. */
export async function press(page, label, node, reverse) {
  await page.click(`#nodes [aria-label="${label} ${node}"]`);
  await page.waitForSelector(`#nodes [aria-label="${reverse} ${node}"]`);
}

export const healthy = (page) => page.waitForSelector('#health.good');
