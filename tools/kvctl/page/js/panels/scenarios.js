// The demo's guided scenarios: a button for each, and the steps of the current one.

import { act, post, showToast } from '../api.js';
import { app, hasControls, showPath, update } from '../app.js';
import { byId, h, patch } from '../dom.js';
import { sentence } from '../format.js';
import { button, command, status } from '../widgets.js';
import { outcome, steps, values } from './result.js';

const STATES = { running: ['idle', 'Running'], done: ['good', 'Finished'], failed: ['warn', 'Stopped'] };

/** The scenario's steps as last rendered, in JSON. It is null until the first snapshot. */
let followed = null;
/** Whether the steps take the place of the list and the console. They stay after the end, until they are closed. */
let isOpen = false;

export function renderScenarios({ demo }) {
  const scenario = demo?.scenario;
  isOpen = hasControls() && Boolean(scenario) && (isOpen || scenario.state === 'running');
  document.body.classList.toggle('has-story', isOpen);
  if (!hasControls()) return;
  patch(byId('scenarios-title'), isOpen ? demo.scenarios.find(({ id }) => id === scenario.id).title : 'Run a scenario');
  patch(byId('scenario-controls'), isOpen && controls(scenario));
  patch(byId('scenario-list'), h('ul', demo.scenarios.map((each) => h('li',
    button([h('strong', each.title), h('span', sentence(each.summary))], () => send({ id: each.id }),
      { 'data-scenario': each.id })))));
  patch(byId('scenario-steps'), isOpen && h('div', { key: scenario.id }, h('ol.story', scenario.steps.map(describe))));

  const progress = JSON.stringify(scenario?.steps ?? []);
  if (progress === followed) return;
  const isFirst = followed === null;
  followed = progress;
  if (!isFirst) queueMicrotask(() => follow(scenario));
}

const isOnRing = (result) => JSON.stringify(result) === JSON.stringify(app.path?.result);

/** Shows the scenario's last request on the ring. After any other step, its shard stays selected. */
function follow(scenario) {
  const result = scenario?.steps.at(-1)?.result;
  const latest = scenario?.steps.findLast((step) => step.result?.shard)?.result;
  if (result && !isOnRing(result)) showPath(result);
  else if (!result && latest) update({ path: null, pool: latest.pool, shard: latest.shard, node: null });
}

async function send(body) {
  const reply = await post('scenario', body);
  if (!reply.ok) showToast(reply);
}

function close() {
  isOpen = false;
  update();
}

function controls({ state, pace }) {
  const isRunning = state === 'running';
  const isHeld = isRunning && pace.is_paused && pace.is_waiting;
  const control = (label, name, props) => button(label, () => send({ control: name }), props);
  return h('p.progress', { 'data-state': isHeld ? 'paused' : state },
    isHeld ? status('idle', 'Paused') : status(...STATES[state]),
    isRunning ? [
      pace.is_paused ? control('Play', 'resume') : control('Pause', 'pause'),
      control('Next step', 'step', { class: 'primary', title: 'Show one more step, and pause there' }),
      button('Stop and heal', () => act({ action: 'heal' })),
    ] : button('Close', close, { class: 'primary' }));
}

function describe({ text, command: line, result }) {
  return h('li', h('p', sentence(text)), command(line ?? result?.command), result && [
    outcome(result), values(result),
    isOnRing(result) ? steps(result)
      : result.shard ? button('Show the path', () => showPath(result), { class: 'link' }) : null,
  ]);
}
