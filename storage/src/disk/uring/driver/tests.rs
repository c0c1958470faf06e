use super::*;
use ringkv_testbed::or_skip;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::fd::{FromRawFd, OwnedFd};

fn small_uring() -> Option<Uring> {
    or_skip("io_uring", Uring::new(UringOptions { submissions: 8, completions: 16 }))
}

fn pipe() -> (OwnedFd, File) {
    let mut ends = [0; 2];
    // SAFETY: `ends` has space for 2 descriptors.
    assert_eq!(unsafe { libc::pipe2(ends.as_mut_ptr(), libc::O_CLOEXEC) }, 0);
    // SAFETY: Both descriptors are new and have no other owner.
    unsafe { (OwnedFd::from_raw_fd(ends[0]), File::from_raw_fd(ends[1])) }
}

/// Counts its live instances in a shared cell.
struct LiveCounter(Rc<Cell<i32>>);
impl LiveCounter {
    fn new(count: &Rc<Cell<i32>>) -> LiveCounter {
        count.set(count.get() + 1);
        LiveCounter(count.clone())
    }
}
impl Drop for LiveCounter {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

type ReadResources = (OwnedFd, Box<[u8; 4]>, LiveCounter);

fn read(uring: &Uring, from: OwnedFd, alive: LiveCounter) -> Op<ReadResources> {
    let resources = (from, Box::new([0; 4]), alive);
    // SAFETY: `resources` owns the descriptor and the buffer.
    unsafe {
        uring.op(resources, |(fd, buf, _)| opcode::Read::new(types::Fd(fd.as_raw_fd()), buf.as_mut_ptr(), 4).build())
    }
}

fn drain(uring: &Uring) {
    while uring.in_flight() > 0 {
        uring.poll_blocking().expect("io_uring failed");
    }
}

fn nop(uring: &Uring) -> Op<()> {
    // SAFETY: The entry points at nothing.
    unsafe { uring.op((), |()| opcode::Nop::new().build()) }
}

#[test]
fn operation_returns_its_resources() {
    let Some(uring) = small_uring() else { return };
    let alive = Rc::default();
    let (from, mut to) = pipe();
    let reading = read(&uring, from, LiveCounter::new(&alive));
    to.write_all(b"abcd").expect("pipe write failed");
    let done = uring.block_on(reading).expect("io_uring failed");
    assert_eq!(done.result, 4);
    assert_eq!(*done.resources.1, *b"abcd");
    assert_eq!(alive.get(), 1);
    drop(done);
    assert_eq!((alive.get(), uring.in_flight()), (0, 0));
}

#[test]
fn buffer_of_a_dropped_future_lives_until_completion() {
    let Some(uring) = small_uring() else { return };
    let alive = Rc::default();
    let (from, mut to) = pipe();
    drop(read(&uring, from, LiveCounter::new(&alive)));
    uring.poll().expect("io_uring failed");
    assert_eq!((alive.get(), uring.in_flight()), (1, 1), "the buffer must live while the read is in flight");
    to.write_all(b"abcd").expect("pipe write failed");
    drain(&uring);
    assert_eq!(alive.get(), 0);
}

#[test]
fn full_submission_and_completion_queues_lose_nothing() {
    let Some(uring) = small_uring() else { return };
    let mut all: Vec<_> = (0..500).map(|_| nop(&uring)).collect();
    uring.0.enter(0, true).expect("io_uring failed");
    assert_eq!(uring.in_flight(), 500, "completions beyond the 16 that fit must not be lost");
    let mut polls = 0;
    while uring.in_flight() > 0 {
        uring.poll_blocking().expect("io_uring failed");
        polls += 1;
        assert!(polls < 1000);
    }
    for op in all.drain(..) {
        assert_eq!(uring.block_on(op).expect("io_uring failed").result, 0);
    }
}

#[test]
fn drop_cancels_and_waits_for_operations_in_flight() {
    let Some(uring) = small_uring() else { return };
    let alive = Rc::default();
    let (from, to) = pipe();
    let reading = read(&uring, from, LiveCounter::new(&alive));
    uring.poll().expect("io_uring failed");
    drop(reading);
    let (unsubmitted, other) = pipe();
    drop(read(&uring, unsubmitted, LiveCounter::new(&alive)));
    drop(uring);
    assert_eq!(alive.get(), 0, "both reads must be canceled and freed");
    drop((to, other));
}

#[test]
fn operations_after_shutdown_are_cancelled() {
    let Some(uring) = small_uring() else { return };
    let alive = Rc::default();
    let (from, to) = pipe();
    let reading = read(&uring, from, LiveCounter::new(&alive));
    uring.shutdown().expect("io_uring shutdown failed");
    assert_eq!(uring.block_on(reading).expect("io_uring failed").result, -libc::ECANCELED);
    assert_eq!(uring.block_on(nop(&uring)).expect("io_uring failed").result, -libc::ECANCELED);
    drop(to);
}

#[test]
fn cancel_ends_a_wait() {
    struct CompletionRecorder(Cell<Option<Completion>>, OwnedFd);
    impl OpOwner for CompletionRecorder {
        fn complete(self: Rc<Self>, tag: u32, done: Completion) {
            assert_eq!(tag, 9);
            self.0.set(Some(done));
        }
    }
    let Some(uring) = small_uring() else { return };
    let (from, to) = pipe();
    let recorder = Rc::new(CompletionRecorder(Cell::new(None), from));
    let poll = opcode::PollAdd::new(types::Fd(recorder.1.as_raw_fd()), libc::POLLIN as u32).build();
    // SAFETY: `recorder` owns the descriptor.
    let ticket = unsafe { uring.push(poll, recorder.clone(), 9) };
    uring.poll().expect("io_uring failed");
    uring.cancel(ticket);
    drain(&uring);
    assert_eq!(recorder.0.get(), Some(Completion { result: -libc::ECANCELED, flags: 0, last: true }));
    uring.cancel(ticket);
    assert!(uring.poll().expect("io_uring failed").is_idle(), "canceling a finished entry must do nothing");
    drop(to);
}

#[test]
fn timer_ends_by_itself_or_with_the_driver() {
    let Some(uring) = small_uring() else { return };
    let mut long = std::pin::pin!(uring.sleep(Duration::from_secs(86_400)));
    let mut context = Context::from_waker(Waker::noop());
    assert!(long.as_mut().poll(&mut context).is_pending());
    uring.block_on(uring.sleep(Duration::from_millis(1))).expect("io_uring failed");
    assert_eq!(uring.in_flight(), 1);
    uring.shutdown().expect("io_uring failed");
    assert!(long.poll(&mut context).is_ready());
}

#[test]
fn unclaimed_descriptor_is_closed() {
    let Some(uring) = small_uring() else { return };
    let (from, mut to) = pipe();
    let name = std::ffi::CString::new(format!("/proc/self/fd/{}", from.as_raw_fd())).expect("the path has no NUL byte");
    // SAFETY: The entry points only at the path, which the operation owns.
    let opening = unsafe {
        uring.op_with_fd_result(name, |name| opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), name.as_ptr()).build())
    };
    drain(&uring);
    drop(from);
    assert!(to.write_all(b"a").is_ok(), "the operation must hold a second read end");
    drop(opening);
    assert!(to.write_all(b"a").is_err(), "dropping the operation must close that read end");
}

#[test]
fn cancel_on_drop_cancels_the_operation() {
    let Some(uring) = small_uring() else { return };
    let alive = Rc::default();
    let (from, to) = pipe();
    let waiting = read(&uring, from, LiveCounter::new(&alive)).cancel_on_drop(&uring);
    uring.poll().expect("io_uring failed");
    drop(waiting);
    drain(&uring);
    assert_eq!(alive.get(), 0);
    drop(to);
}

#[test]
fn wait_timeout_returns_on_completion_or_timeout() {
    let Some(uring) = small_uring() else { return };
    let (from, mut to) = pipe();
    let mut reading = Box::pin(read(&uring, from, LiveCounter::new(&Rc::default())));
    let mut context = Context::from_waker(Waker::noop());
    assert!(reading.as_mut().poll(&mut context).is_pending());
    assert_eq!(
        uring.wait_timeout(Duration::from_secs(60)).expect("io_uring failed").submitted,
        1,
        "queued entries must be submitted without sleeping"
    );
    assert!(
        uring.wait_timeout(Duration::from_millis(20)).expect("io_uring failed").is_idle(),
        "the wait must time out"
    );
    to.write_all(b"abcd").expect("pipe write failed");
    while reading.as_mut().poll(&mut context).is_pending() {
        let stats = uring.wait_timeout(Duration::from_secs(60)).expect("io_uring failed");
        assert!(!stats.is_idle(), "the completion must end the wait before the timeout");
    }
}

/// Runs `future`, but completes its entries with `errno`, unsubmitted, while `should_fail` says so. Timers always run.
pub(crate) fn run_with_errors<F: Future>(
    uring: &Uring,
    future: F,
    errno: i32,
    mut should_fail: impl FnMut(&Entry) -> bool,
) -> F::Output {
    let mut future = std::pin::pin!(future);
    loop {
        // Behind an entry in the backlog, all new entries go there too.
        uring.0.state.borrow_mut().backlog.push_back(opcode::Nop::new().build().user_data(IGNORED));
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
        let queued = std::mem::take(&mut uring.0.state.borrow_mut().backlog);
        for entry in queued.into_iter().filter(|entry| entry.get_user_data() != IGNORED) {
            if entry.get_opcode() != u32::from(opcode::Timeout::CODE) && should_fail(&entry) {
                let (owner, tag) = uring.0.state.borrow_mut().slab.complete(entry.get_user_data(), true).unwrap();
                owner.complete(tag, Completion { result: -errno, flags: 0, last: true });
            } else {
                uring.0.state.borrow_mut().enqueue(entry);
            }
        }
        uring.poll_blocking().unwrap();
    }
}
