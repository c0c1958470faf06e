// Formats numbers and times for display. A missing value is a dash.

const NONE = '–';
const whole = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 3 });
const time = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' });

export const count = (n) => (n == null ? NONE : whole.format(n));
export const compact = (n) => (n >= 10_000 ? short.format(n) : count(n));
export const total = (n) => (n >= 10_000_000 ? short.format(n) : count(n));
export const rate = (n) => (n > 0 && n < 9.95 ? n.toFixed(1) : compact(n));
export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? '' : 's'}`;
export const clock = (unixMs) => time.format(unixMs);

export function bytes(n) {
  if (n == null) return NONE;
  const power = Math.min(5, Math.floor(Math.log2(Math.max(n, 1)) / 10));
  const value = n / 1024 ** power;
  const unit = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][power];
  return `${power > 0 && value < 10 ? value.toFixed(1) : count(value)} ${unit}`;
}

export function latency(us) {
  if (us == null) return NONE;
  if (us < 999.5) return `${count(us)} µs`;
  return us < 995_000 ? `${Number((us / 1e3).toPrecision(2))} ms` : `${Number((us / 1e6).toPrecision(2))} s`;
}

export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

/** Capitalizes a message from the server and ends it with a full stop. Names such as n1 keep their case. */
export function sentence(text) {
  return (text ?? '').replace(/^(?!kv)[a-z](?=[a-z]*[ ,:])/, (first) => first.toUpperCase()).replace(/[\w)]$/, '$&.');
}
