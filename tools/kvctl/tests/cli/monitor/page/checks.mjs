// The checks of the live page, which share one demo and one browser. Usage: node checks.mjs KVCTL

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';

import { healthy, leader, press, send, until, withDemo } from './harness.mjs';

const kvctl = process.argv[2];
const HTML = '<img src=x onerror=alert(1)><script>alert(2)</script>';

async function valueSurvivesItsLeader(page) {
  await send(page, 'put', 'greeting', 'hello');
  const steps = await page.locator('#result .steps li').count();
  assert.ok(steps >= 4, `the path has only ${steps} steps`);
  await page.waitForSelector('#ring .request .badge');
  const first = await leader(page);
  await press(page, 'Kill', first, 'Restart');
  assert.equal(await page.locator(':focus').textContent(), 'Restart');
  await page.waitForSelector('#events [data-kind=action]:has-text("kill -9")');
  await leader(page, first);
  assert.deepEqual(await send(page, 'get', 'greeting'), ['hello']);
  await press(page, 'Restart', first, 'Kill');
}

async function markupAndBinaryDataStayText(page) {
  for (const text of [HTML, String.raw`\xff\x00<b>`]) {
    await send(page, 'put', text, text);
    assert.deepEqual(await send(page, 'get', text), [text]);
    assert.equal(await page.locator('body img[src=x], body script, #result b').count(), 0);
  }
  assert.match(await page.textContent('#result .values'), /binary, 5 B/);
}

async function pollingKeepsFocusAndInput(page) {
  await page.fill('#request [name=key]', 'half typed');
  const before = await page.textContent('#verdict');
  await until('the page has changed', async () => (await page.textContent('#verdict')) !== before);
  assert.equal(await page.locator(':focus').inputValue(), 'half typed');
}

async function cartShowsBothSiblings(page) {
  // A very slow machine can make a request of the scenario time out. The scenario then fails, and can run again.
  await until('the cart scenario shows both siblings', async () => {
    await healthy(page);
    const [reply] = await Promise.all([page.waitForResponse('**/api/scenario'), page.click('[data-scenario=cart]')]);
    if (!(await reply.json()).ok) return false;
    const pressAndWait = async (label) => {
      const target = `#scenario-controls button:text-is("${label}")`;
      await Promise.all([page.waitForResponse('**/api/scenario'), page.click(target)]);
      // The second snapshot was requested after the reply, and the page has rendered it when the third arrives.
      for (let i = 0; i < 3; i++) await page.waitForResponse('**/api/state');
      return page.getAttribute('.progress:not([data-state=running])', 'data-state');
    };
    let state = await pressAndWait('Pause');
    assert.ok((await page.locator('#scenario-steps').boundingBox()).width > page.viewportSize().width / 3);
    while (state === 'paused') state = await pressAndWait('Next step');
    const both = '#scenario-steps .values:has(.data:text-is("eggs")):has(.data:text-is("milk")):visible';
    const count = await page.locator(both).count();
    await page.click('#scenario-controls button:text-is("Close")');
    await page.waitForSelector('#console');
    return count;
  });
}

/** The canary deletes acknowledged writes without the checker's knowledge. */
async function verdictTurnsRedAfterTheCanary(page, demo) {
  await page.waitForSelector('#verdict.good');
  // Some of the first writes may not have been acknowledged, so the canary goes on until the checker notices.
  let n = 0;
  await until('the verdict is red', async () => {
    const args = ['del', `write/${++n}`, '--keyspace', 'checker', '--seeds', demo.seeds.join()];
    await new Promise((resolve) => execFile(kvctl, args, resolve));
    await page.waitForResponse('**/api/state');
    return page.locator('#verdict.bad:has-text("data was lost")').count();
  });
}

async function narrowPageDoesNotScrollSideways(page) {
  const size = page.viewportSize();
  await page.setViewportSize({ width: 400, height: 700 });
  await until('the page fits', () => page.evaluate(() => document.documentElement.scrollWidth <= 400));
  await page.setViewportSize(size);
}

async function pageSaysThatNoNodeAnswers(page) {
  for (const node of ['n1', 'n2', 'n3']) await press(page, 'Kill', node, 'Restart');
  await page.waitForSelector('#notice:has-text("The cluster is unreachable"):has-text("old data")');
}

async function dataNeedsTheToken(page) {
  await page.evaluate(() => (location.hash = ''));
  await page.waitForSelector('#notice:has-text("The token is missing")');
  for (const panel of ['#console', '#hot-panel']) await page.waitForSelector(panel, { state: 'hidden' });
}

// A small window keeps the software renderer's work low.
const options = { viewport: { width: 1200, height: 700 }, reducedMotion: 'reduce' };
await withDemo(kvctl, ['--nodes', '3', '--io-backend', 'epoll'], options, async ({ page, demo }) => {
  const problems = [];
  const { origin } = new URL(demo.url);
  page.on('console', (message) => {
    // Chromium cancels its requests when another program changes a network interface.
    if (message.type() === 'error' && !message.text().includes('ERR_NETWORK_CHANGED')) problems.push(message.text());
  });
  page.on('pageerror', (error) => problems.push(error.stack));
  page.on('dialog', (dialog) => problems.push('a script opened a dialog') && dialog.dismiss());
  page.on('request', (request) => new URL(request.url()).origin === origin || problems.push(request.url()));
  const checks = [
    healthy, valueSurvivesItsLeader, markupAndBinaryDataStayText, pollingKeepsFocusAndInput, cartShowsBothSiblings,
    verdictTurnsRedAfterTheCanary, narrowPageDoesNotScrollSideways, pageSaysThatNoNodeAnswers,
  ];
  await page.goto(demo.url);
  try {
    for (const check of checks) {
      console.log(check.name);
      await check(page, demo);
      assert.deepEqual(problems, []);
    }
  } catch (error) {
    console.log(problems, await page.innerText('body'));
    throw error;
  }
  // The browser reports each refused request on its console, so these checks come last.
  await dataNeedsTheToken(page);
  await demo.stop();
  await page.waitForSelector('#notice:has-text("The kvctl process")');
});
