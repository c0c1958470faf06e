// Takes the README's screenshot: a write to a shard whose leader has just been killed. From the repository's root:
//
//   cargo build --release -p kvnode -p kvctl
//   NODE_PATH=target/peers/node_modules node tools/kvctl/tests/cli/monitor/page/screenshot.mjs \
//       target/release/kvctl docs/images/dashboard.png
//
// `.ci/run` installs Chromium and playwright-core.

import { healthy, leader, press, send, withDemo } from './harness.mjs';

const [kvctl, path] = process.argv.slice(2);
const options = { viewport: { width: 1440, height: 900 }, reducedMotion: 'reduce' };
await withDemo(kvctl, [], options, async ({ page, demo }) => {
  await page.goto(demo.url);
  await healthy(page);
  // The load fills the counters meanwhile.
  await page.waitForTimeout(20_000);
  await send(page, 'put', 'greeting', 'hello');
  const first = await leader(page);
  await press(page, 'Kill', first, 'Restart');
  await leader(page, first);
  await page.waitForSelector('#health.warn');
  await send(page, 'put', 'greeting', 'still here');
  await page.mouse.move(0, 0);
  await page.evaluate(() => scrollTo(0, 0));
  await page.screenshot({ path });
});
