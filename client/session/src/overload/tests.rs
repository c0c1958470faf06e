//! Runs overload control against a model of one store with a FIFO queue.

use super::*;

const MS: u64 = 1_000_000;
const TIMEOUT_MS: u64 = 1_000;
const BYTES: usize = 128;

/// A store that serves one call per ms, behind a network with a round trip of `delay_ms`.
struct Model {
    overload: Overload,
    now_ms: u64,
    delay_ms: u64,
    /// The time at which the store has served all calls.
    idle_ms: u64,
    /// Each pending call with the time of its reply.
    pending: Vec<(u64, CallTimes)>,
}

#[derive(Debug, Default)]
struct Counts {
    served: u64,
    refused: u64,
    timed_out: u64,
}

impl Model {
    fn new(delay_ms: u64) -> Model {
        Model { overload: Overload::new(false), now_ms: 0, delay_ms, idle_ms: 0, pending: Vec::new() }
    }

    /// Returns whether the call is admitted.
    fn submit(&mut self, admission: Admission) -> bool {
        let now_ns = self.now_ms * MS;
        let mut times = CallTimes { admission, ..CallTimes::new(now_ns, TIMEOUT_MS, Some(CallKind::Atomic)) };
        times.queue = self.overload.queue_for(now_ns, &times, None);
        if let Some(queue) = times.queue {
            if self.overload.admit(now_ns, queue, &times).is_err() {
                return false;
            }
            self.overload.join(queue, &times, BYTES);
        }
        self.idle_ms = self.idle_ms.max(self.now_ms) + 1;
        self.pending.push((self.idle_ms + self.delay_ms, times));
        true
    }

    fn poll(&mut self, counts: &mut Counts) {
        let now_ns = self.now_ms * MS;
        let has_ended = |(reply_ms, times): &mut (u64, CallTimes)| (*reply_ms * MS).min(times.deadline_ns) <= now_ns;
        for (reply_ms, times) in self.pending.extract_if(.., has_ended) {
            let is_served = reply_ms <= self.now_ms;
            *if is_served { &mut counts.served } else { &mut counts.timed_out } += 1;
            self.overload.on_ended(now_ns, &times, BYTES, if is_served { End::Served } else { End::TimedOut });
        }
        if std::mem::take(&mut self.overload.needs_census) {
            for (_, times) in self.pending.iter_mut().filter(|(_, times)| times.queue.is_none()) {
                times.queue = self.overload.queue_for(now_ns, times, None);
                times.queue.into_iter().for_each(|queue| self.overload.join(queue, times, BYTES));
            }
        }
        if self.overload.is_watching() {
            self.overload.end_watch_if_due(now_ns);
        }
    }

    /// Offers `percent` of the capacity for `ms`.
    fn offer(&mut self, percent: u64, ms: u64) -> Counts {
        let mut counts = Counts::default();
        for step in 0..ms {
            for _ in step * percent / 100..(step + 1) * percent / 100 {
                counts.refused += u64::from(!self.submit(Admission::Checked));
            }
            self.now_ms += 1;
            self.poll(&mut counts);
        }
        counts
    }
}

#[test]
fn lasting_overload_is_served_at_capacity_and_leaves_no_trace() {
    for (percent, delay_ms) in [(110, 1), (200, 1), (1_000, 1), (500, 200)] {
        let mut model = Model::new(delay_ms);
        model.offer(percent, 12_000);
        let lasting = model.offer(percent, 2_000);
        assert!(lasting.served > 1_900 && lasting.timed_out == 0, "{percent}%, {delay_ms} ms: {lasting:?}");
        model.offer(80, 3_000);
        let calm = model.offer(80, 10_000);
        assert_eq!((calm.refused, calm.timed_out), (0, 0), "{percent}%, {delay_ms} ms");
    }
}

#[test]
fn burst_that_fits_its_timeout_loses_no_call() {
    for (percent, ms) in [(90_000, 1), (900, 100), (300, 350), (150, 1_400)] {
        let mut model = Model::new(1);
        model.offer(10, 1_000);
        let counts = [model.offer(percent, ms), model.offer(10, 2_000)];
        assert!(counts.iter().all(|it| it.refused + it.timed_out == 0), "{percent}% for {ms} ms: {counts:?}");
    }
}

#[test]
fn network_that_has_become_slow_is_no_overload() {
    for delay_ms in [150, 350, 600] {
        let mut model = Model::new(1);
        model.offer(1, 1_000);
        model.delay_ms = delay_ms;
        let counts = [model.offer(2, 5_000), model.offer(60, 5_000)];
        assert!(counts.iter().all(|it| it.refused + it.timed_out == 0), "{delay_ms} ms: {counts:?}");
    }
}

#[test]
fn operation_is_refused_only_at_its_start_and_exempt_calls_never() {
    let mut model = Model::new(1);
    model.offer(500, 4_000);
    while model.submit(Admission::Checked) {}
    let admitted = [Admission::First, Admission::Later, Admission::Exempt].map(|admission| model.submit(admission));
    assert_eq!(admitted, [false, true, true]);
}

#[test]
fn client_of_a_crowd_pauses_only_while_its_calls_are_late() {
    let mut model = Model::new(1);
    let mut call_alone = |delay_ms| {
        model.delay_ms = delay_ms;
        model.overload.on_busy(model.now_ms * MS, CROWD_MIN);
        let start_ms = model.now_ms;
        while !model.submit(Admission::Checked) {
            model.offer(0, 1);
        }
        let paused_ms = model.now_ms - start_ms;
        model.offer(0, delay_ms + 1);
        paused_ms
    };
    assert_eq!([1, 700, 1, 300, 700, 1].map(&mut call_alone), [0; 6], "calls that fit their timeout");
    let paused_ms = [950, 950, 950, 200, 200].map(call_alone);
    assert!(paused_ms[1..4].iter().all(|&ms| ms > 0) && paused_ms[4] == 0, "{paused_ms:?}");
}

#[test]
fn refused_scan_lets_the_next_ones_be_refused_before_their_calls_to_the_shards() {
    let mut overload = Overload::new(false);
    let scan = CallTimes::new(0, TIMEOUT_MS, Some(CallKind::Scan));
    let ahead = CallTimes { admission: Admission::Ahead, ..CallTimes::new(0, TIMEOUT_MS, None) };
    overload.on_busy(0, CROWD_MIN);
    let queue = overload.queue_for(0, &scan, None).unwrap();
    overload.join(queue, &scan, BYTES);
    let now_ns = 600 * MS;
    assert!(overload.admit_ahead(now_ns, &ahead).is_ok());
    assert!(overload.admit(now_ns, queue, &scan).is_err());
    assert!(overload.admit_ahead(now_ns, &CallTimes::new(0, TIMEOUT_MS, None)).is_ok(), "another call for the map");
    assert!(overload.admit_ahead(2 * now_ns, &ahead).is_ok(), "a later scan");
    let refused = (0..100).filter(|_| overload.admit_ahead(now_ns, &ahead).is_err()).count();
    assert_eq!(refused, EARLY_REFUSALS as usize);
}

#[test]
fn calls_after_a_stall_are_not_refused() {
    let mut model = Model::new(1);
    model.overload.watch(0, 0);
    model.offer(150, 200);
    model.now_ms += 700;
    model.idle_ms += 700;
    model.pending.iter_mut().for_each(|(reply_ms, _)| *reply_ms += 700);
    assert_eq!(model.offer(60, 2_000).refused, 0);
}

#[test]
fn calls_that_wait_for_a_failed_shard_keep_no_other_call_out() {
    let mut model = Model::new(1);
    model.offer(500, 4_000);
    let now_ns = model.now_ms * MS;
    for (reply_ms, times) in &mut model.pending {
        *reply_ms = u64::MAX / MS;
        model.overload.on_failed_attempt(now_ns + 200 * MS, times, BYTES, Cause::Replied(Status::Starting));
    }
    model.idle_ms = 0;
    model.now_ms += 200;
    assert_eq!(model.offer(50, 300).refused, 0);
}
