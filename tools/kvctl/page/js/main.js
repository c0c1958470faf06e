// The entry point: starts the views, and renders them when a snapshot arrives or the user does something.

import { poll } from './api.js';
import { app, hasControls, update } from './app.js';
import { byId } from './dom.js';
import { renderCharts, startCharts } from './panels/charts.js';
import { renderConsole, startConsole } from './panels/console.js';
import { renderEvents, renderHot, renderMoves } from './panels/lists.js';
import { renderGossip, renderLinks } from './panels/network.js';
import { renderNodes } from './panels/nodes.js';
import { renderScenarios } from './panels/scenarios.js';
import { renderShards, startShards } from './panels/shards.js';
import { renderNotices, renderSummary } from './panels/summary.js';
import { renderDetails } from './ring/details.js';
import { renderRing, startRing } from './ring/ring.js';

/** The views that a snapshot renders while they are on the screen, with the ID of the element that contains each. */
const VIEWS = [
  ['summary', renderSummary],
  ['ring-panel', renderRing],
  ['ring-panel', renderDetails],
  ['console', renderConsole],
  ['scenarios', renderScenarios],
  ['nodes-panel', renderNodes],
  ['charts-panel', renderCharts],
  ['events-panel', renderEvents],
  ['shards-panel', renderShards],
  ['moves-panel', renderMoves],
  ['hot-panel', renderHot],
  ['gossip-panel', renderGossip],
  ['links-panel', renderLinks],
];
/** The interval at which the other views are rendered, for screen readers and for searches in the page. */
const OFFSCREEN_MS = 1500;

const onScreen = new Set();
let renderedAllMs = -Infinity;

function render(isForced) {
  const { state } = app;
  const classes = document.body.classList;
  classes.toggle('is-empty', !state?.cluster);
  classes.toggle('is-old', app.isServerGone || state?.is_reachable === false);
  classes.toggle('is-server-gone', app.isServerGone);
  classes.toggle('is-large', Boolean(state?.isLarge));
  classes.toggle('has-controls', hasControls());
  renderNotices();
  if (!state?.cluster) return;
  const isAll = isForced || performance.now() - renderedAllMs > OFFSCREEN_MS;
  if (isAll) renderedAllMs = performance.now();
  for (const [id, view] of VIEWS) {
    // A view that fails must not stop the polling, or the page would show old data as current.
    try {
      if (isAll || onScreen.has(id)) view(state);
    } catch (error) {
      reportError(error);
    }
  }
}

function watchScreen() {
  const observer = new IntersectionObserver((entries) => {
    for (const { target, isIntersecting } of entries) onScreen[isIntersecting ? 'add' : 'delete'](target.id);
  }, { rootMargin: '200px' });
  for (const [id] of VIEWS) observer.observe(byId(id));
}

/** Follows the system's theme until the user chooses the other one. */
function startTheme() {
  const system = matchMedia('(prefers-color-scheme: dark)');
  const storage = (use) => {
    try {
      return use(localStorage);
    } catch {
      return null; // The browser blocks storage, so the choice lasts until the page is closed.
    }
  };
  let choice = storage((items) => items.getItem('theme'));
  const systemTheme = () => (system.matches ? 'dark' : 'light');
  const other = () => ((choice || systemTheme()) === 'dark' ? 'light' : 'dark');
  const apply = () => {
    document.documentElement.dataset.theme = choice || systemTheme();
    byId('theme').textContent = other() === 'dark' ? 'Dark theme' : 'Light theme';
  };
  byId('theme').onclick = () => {
    choice = other() === systemTheme() ? '' : other();
    storage((items) => items.setItem('theme', choice));
    apply();
  };
  system.onchange = apply;
  apply();
}

const readToken = () => update({ token: /\btoken=(\w+)/.exec(location.hash)?.[1] ?? null });

startTheme();
startRing();
startConsole();
startCharts();
startShards();
watchScreen();
document.addEventListener('update', () => render(true));
addEventListener('hashchange', readToken);
readToken();
poll(() => render(false));
