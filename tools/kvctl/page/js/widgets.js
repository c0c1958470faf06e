// Small parts that several views use.

import { act, isPending } from './api.js';
import { selectShard } from './app.js';
import { byId, h } from './dom.js';
import { bytes } from './format.js';
import { colorOf } from './model.js';

/** Each tone has a shape of its own, so that no state depends on colour alone. */
const ICONS = {
  good: ['M8 0a8 8 0 1 0 .01 0z', 'M4.6 8.3l2.3 2.3 4.5-4.9'],
  warn: ['M7 .9Q8-.4 9 .9l6.9 13q.4 1.4-1 1.4H1.1q-1.4 0-1-1.4z', 'M8 5.5v3.6M8 12v.1'],
  bad: ['M4.7 0h6.6L16 4.7v6.6L11.3 16H4.7L0 11.3V4.7z', 'M5.3 5.3l5.4 5.4M10.7 5.3l-5.4 5.4'],
  idle: ['M8 0a8 8 0 1 0 .01 0z', 'M4.5 8h.1M8 8h.1M11.5 8h.1'],
};

export const iconPaths = (tone) => [h('path.shape', { d: ICONS[tone][0] }), h('path.sign', { d: ICONS[tone][1] })];
export const icon = (tone) =>
  h('svg.icon', { class: tone, viewBox: '0 0 16 16', 'aria-hidden': true }, iconPaths(tone));
export const status = (tone, word) => h('span.status', { class: tone }, icon(tone), word);
export const chip = (id, style = '') => h('span.chip', { class: `${colorOf(id)} ${style}` }, id);
export const command = (text) => (text ? h('code.command', { title: text }, text) : null);
/** Shows the parts of a sentence that are between backticks as code. */
export const prose = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', part) : part));
export const empty = (text) => h('p.empty', text);

/** Shows a key or a value, which the server has escaped and cut. */
export function data({ text, is_binary: isBinary, bytes: size }) {
  const isCut = size > 1024;
  const note = size === 0 ? 'empty' : `${isBinary ? 'binary, ' : ''}${bytes(size)}${isCut ? ', shortened' : ''}`;
  return [h('bdi.data', text), (isBinary || isCut || size === 0) && h('small.data-note', note)];
}

/** A button that keeps the focus while it is unavailable, which a button with the `disabled` attribute would lose. */
export function button(label, onclick, { isDisabled = false, ...props } = {}) {
  const state = { type: 'button', 'aria-disabled': isDisabled || null, onclick: isDisabled ? null : onclick };
  return h('button', { ...state, ...props }, label);
}

/** A button that runs an action of the demo. */
export function actionButton(label, action, { isDisabled = false, ...props } = {}) {
  // Kill turns into Restart, so the second click of a double click would undo the first.
  const onclick = (event) => event.detail > 1 || act(action);
  return button(label, onclick, { ...props, isDisabled: isDisabled || isPending(action) });
}

/** A button that selects a shard and brings the ring into view. */
export function shardLink(id) {
  const onclick = () => {
    selectShard(id);
    byId('ring').scrollIntoView({ block: 'nearest' });
  };
  return button(id, onclick, { class: 'link', title: `Show ${id} on the ring` });
}

/** A list of `[term, value]` pairs. */
export const facts = (pairs) => h('dl.facts', pairs.map(([term, value]) => h('div', h('dt', term), h('dd', value))));
