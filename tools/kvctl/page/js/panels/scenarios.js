// The demo's guided scenarios: a button for each, and the steps of the current one.

import { act, post, showToast } from '../api.js';
import { app, hasControls, showPath, update } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { sentence } from '../format.js';
import { button, command, status } from '../widgets.js';
import { outcome, values } from './result.js';

const STATES = { running: ['idle', 'Running'], done: ['good', 'Finished'], failed: ['warn', 'Stopped'] };

/** The scenario's progress as last rendered, in JSON. It is null until the first snapshot. */
let followed = null;

export function renderScenarios({ demo }) {
  if (!hasControls()) return;
  const { scenario } = demo;
  patch(byId('scenario-list'), h('ul', { class: scenario && 'is-compact' }, demo.scenarios.map((each) => h('li',
    button([h('strong', each.title), h('span', sentence(each.summary))], () => start(each.id), {
      isDisabled: scenario?.state === 'running',
      title: each.summary,
      'data-scenario': each.id,
      'aria-current': each.id === scenario?.id || null,
    })))));

  const progress = JSON.stringify(scenario);
  if (progress === followed) return;
  const stop = button('Stop and heal', () => act({ action: 'heal' }), { class: 'link' });
  patch(byId('scenario-steps'), scenario && h('div', { key: scenario.id },
    h('ol.story', scenario.steps.map(describe)),
    h('p.progress', { 'data-state': scenario.state },
      status(...STATES[scenario.state]), scenario.state === 'running' && stop)));
  const isFirst = followed === null;
  followed = progress;
  if (!isFirst) queueMicrotask(() => follow(scenario));
}

/** Shows the scenario's last request on the ring. After any other step, its shard stays selected. */
function follow(scenario) {
  const result = scenario?.steps.at(-1)?.result;
  const latest = scenario?.steps.findLast((step) => step.result?.shard)?.result;
  if (result && JSON.stringify(result) !== JSON.stringify(app.path?.result)) showPath(result);
  else if (!result && latest) update({ path: null, pool: latest.pool, shard: latest.shard, node: null });
}

async function start(id) {
  const reply = await post('scenario', { id });
  if (!reply.ok) showToast(reply);
}

function describe({ text, command: line, result }) {
  return h('li', h('p', sentence(text)), command(line ?? result?.command), result && [
    outcome(result), values(result),
    result.shard ? button('Show the path', () => showPath(result), { class: 'link' }) : null,
  ]);
}
