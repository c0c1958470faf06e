// Shows the reply to a request: its outcome, its values and its steps.

import { h } from '../dom.js';
import { latency, sentence } from '../format.js';
import { data, icon } from '../widgets.js';

/** Where the server learned of a step. */
const SOURCES = { computed: 'computed', map: 'cluster map', reply: 'reply', status: 'node status' };

export function outcome(result) {
  const tone = result.ok ? 'good' : result.outcome === 'unknown' ? 'warn' : 'bad';
  const notes = [
    !result.ok && result.outcome && `outcome: ${result.outcome}`,
    result.latency_us != null && latency(result.latency_us),
  ];
  return h('p.outcome', { class: tone }, icon(tone),
    h('span', sentence(result.message), ' ', h('small', notes.filter(Boolean).join(', '))));
}

export function values(result) {
  return result.values?.length > 0 && h('ul.values', result.values.map((value) => h('li', data(value))));
}

/** Lists the steps, with the numbers that their marks have on the ring. */
export function steps(result) {
  return h('ol.steps', (result.steps ?? []).map((step, index) => h('li', { class: `is-${step.state}` },
    h('span.number', index + 1),
    h('span', sentence(step.text), ' ', h('small', { title: 'The source of this step' }, SOURCES[step.source])))));
}
