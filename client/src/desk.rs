//! Between callers, sockets and the driver: calls on their way in, completions on their way back, and which sockets the driver is to look at.
//!
//! All of it is under one lock, which a call takes twice and the driver once for many calls: a lock that nobody waits for still costs
//! as much as the rest of what is done here. It is held for some instructions, never across an await. A call takes no memory of its own:
//! its place was another's before.

use crate::socket::Connected;
use ringkv_session::{Call, CallId, Completion, ConnKey};
use ringkv_wire::prefetch::{prefetch, prefetch_whole};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// Places kept for later calls when none is under way.
const PLACES_KEPT: usize = 16_384;
/// Callers told at once, before others may come in.
const TOLD_AT_ONCE: usize = 32;

/// Where calls go. Clones share it; when the last is dropped the driver ends.
#[derive(Clone, Debug)]
pub(crate) struct Calls(Arc<Entrance>);

#[derive(Debug)]
struct Entrance(Arc<Desk>);

impl Drop for Entrance {
    fn drop(&mut self) {
        let mut book = self.0.book();
        book.left = true;
        let driver = book.driver.take();
        drop(book);
        driver.into_iter().for_each(Waker::wake);
    }
}

#[derive(Default)]
struct Desk {
    book: Mutex<Book>,
    /// Whether a caller has gone since the driver last looked: to be known without the lock.
    any_gone: AtomicBool,
}

impl Desk {
    /// Locks; what a panic left behind is as whole as anything else here.
    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Leaves a call for the driver and wakes it. Gives the call's place; none when the driver is gone.
    fn submit(&self, call: Call, waker: Waker) -> Option<usize> {
        let mut book = self.book();
        if book.closed {
            return None;
        }
        let place = book.take_place(waker);
        book.news.calls.push_back((call, Taken(place)));
        let driver = book.driver.take();
        drop(book);
        driver.into_iter().for_each(Waker::wake);
        Some(place)
    }

    /// Leaves something for the driver and wakes it, unless it is gone.
    fn tell(&self, leave: impl FnOnce(&mut News)) {
        let mut book = self.book();
        if book.closed {
            return;
        }
        leave(&mut book.news);
        let driver = book.driver.take();
        drop(book);
        driver.into_iter().for_each(Waker::wake);
    }
}

impl std::fmt::Debug for Desk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Desk").finish_non_exhaustive()
    }
}

/// What the driver has yet to look at.
#[derive(Default)]
pub(crate) struct News {
    pub calls: VecDeque<(Call, Taken)>,
    /// What came of connecting.
    pub connected: Vec<(ConnKey, Connected)>,
    /// Sockets that may have something to read, or room for more. Each waits for one reading and one writing: named twice at most.
    pub sockets: Vec<ConnKey>,
}

impl News {
    fn is_empty(&self) -> bool {
        self.calls.is_empty() && !self.is_of_stores()
    }

    /// Whether some of it is not from callers.
    pub fn is_of_stores(&self) -> bool {
        !(self.sockets.is_empty() && self.connected.is_empty())
    }

    fn append(&mut self, more: &mut News) {
        self.calls.append(&mut more.calls);
        self.connected.append(&mut more.connected);
        self.sockets.append(&mut more.sockets);
    }
}

#[derive(Default)]
struct Book {
    news: News,
    places: Vec<State>,
    /// Those of `places` that are nobody's.
    free: Vec<usize>,
    /// Those that are [`State::Abandoned`].
    abandoned: Vec<usize>,
    /// The driver, waiting for news.
    driver: Option<Waker>,
    /// No caller is left.
    left: bool,
    /// No driver is left.
    closed: bool,
}

/// What a call's place holds.
enum State {
    Free,
    Waiting(Waker),
    Done(Completion),
    /// Who waited is gone; the driver has yet to notice.
    Abandoned,
}

impl Book {
    fn take_place(&mut self, waker: Waker) -> usize {
        let waiting = State::Waiting(waker);
        if let Some(place) = self.free.pop() {
            self.places[place] = waiting;
            return place;
        }
        self.places.push(waiting);
        self.places.len() - 1
    }

    /// Frees a place and gives what it held.
    fn leave(&mut self, place: usize) -> State {
        let state = mem::replace(&mut self.places[place], State::Free);
        self.free.push(place);
        if self.free.len() == self.places.len() && self.free.len() > PLACES_KEPT {
            (self.free, self.places) = (Vec::new(), Vec::new());
        }
        state
    }

    /// Leaves a completion for who waits, who is to be woken.
    fn settle(&mut self, place: usize, completion: Completion) -> Option<Waker> {
        if matches!(self.places[place], State::Abandoned) {
            self.abandoned.retain(|gone| *gone != place);
            self.leave(place);
            return None;
        }
        match mem::replace(&mut self.places[place], State::Done(completion)) {
            State::Waiting(waker) => Some(waker),
            _ => None,
        }
    }
}

impl Calls {
    /// Has the driver carry out a call. `None` when the driver is gone. Dropping the future abandons the call.
    pub fn make(&self, call: Call) -> Answer<'_> {
        Answer { desk: &self.0.0, call: Some(call), place: None }
    }
}

/// What comes of a call, which is made at the first poll. Written by hand: each `async fn` on the way would hold a copy of the call,
/// and thousands of callers would find none of that in the processor's caches.
pub(crate) struct Answer<'a> {
    desk: &'a Desk,
    call: Option<Call>,
    place: Option<usize>,
}

impl Future for Answer<'_> {
    type Output = Option<Completion>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Completion>> {
        let Some(place) = self.place else {
            self.place = self.call.take().and_then(|call| self.desk.submit(call, cx.waker().clone()));
            return if self.place.is_some() { Poll::Pending } else { Poll::Ready(None) };
        };
        let mut book = self.desk.book();
        if !book.closed
            && let State::Waiting(waker) = &mut book.places[place]
        {
            let before = (!waker.will_wake(cx.waker())).then(|| mem::replace(waker, cx.waker().clone()));
            // To drop it may run the caller's code.
            drop(book);
            drop(before);
            return Poll::Pending;
        }
        let state = book.leave(place);
        drop(book);
        self.place = None;
        Poll::Ready(if let State::Done(completion) = state { Some(completion) } else { None })
    }
}

impl Drop for Answer<'_> {
    fn drop(&mut self) {
        let Some(place) = self.place else { return };
        let mut book = self.desk.book();
        let state = if book.closed || matches!(book.places[place], State::Done(_)) {
            book.leave(place)
        } else {
            book.abandoned.push(place);
            self.desk.any_gone.store(true, Ordering::Release);
            mem::replace(&mut book.places[place], State::Abandoned)
        };
        // What it held may be the caller's code.
        drop(book);
        drop(state);
    }
}

/// Wakes the driver for one socket.
pub(crate) struct Bell {
    desk: Arc<Desk>,
    key: ConnKey,
}

impl Bell {
    /// Tells what came of connecting.
    pub fn connected(&self, connected: Connected) {
        self.desk.tell(|news| news.connected.push((self.key, connected)));
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.desk.tell(|news| news.sockets.push(self.key));
    }
}

/// The driver's side. Dropping it tells everyone who waits.
pub(crate) struct Seat {
    desk: Arc<Desk>,
    /// Who waits for which call. The session names calls by a slot that it uses again and how often it did: the slot is the
    /// place here too.
    waiting: Vec<Option<(CallId, Taken)>>,
    /// The slot of the call that last had each place.
    slots: Vec<usize>,
    /// Kept for its memory.
    wakers: Vec<Waker>,
}

/// Both sides.
pub(crate) fn open() -> (Calls, Seat) {
    let desk = Arc::new(Desk::default());
    (Calls(Arc::new(Entrance(desk.clone()))), Seat { desk, waiting: Vec::new(), slots: Vec::new(), wakers: Vec::new() })
}

/// The place of a call that the driver has taken, or is to take.
#[derive(Clone, Copy)]
pub(crate) struct Taken(usize);

impl Seat {
    /// Waits for news; false when there are none and no caller is left.
    pub async fn take(&self, news: &mut News) -> bool {
        poll_fn(|cx| {
            let mut book = self.desk.book();
            if !book.news.is_empty() {
                news.append(&mut book.news);
                return Poll::Ready(true);
            }
            if book.left {
                return Poll::Ready(false);
            }
            book.driver = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// What is there already.
    pub fn take_more(&self, news: &mut News) {
        news.append(&mut self.desk.book().news);
    }

    /// What a socket rings.
    pub fn bell(&self, key: ConnKey) -> Arc<Bell> {
        Arc::new(Bell { desk: self.desk.clone(), key })
    }

    /// Whether nothing waits to be taken.
    pub fn is_idle(&self) -> bool {
        let book = self.desk.book();
        book.news.is_empty() && !book.left
    }

    /// The call has a name now.
    pub fn seat(&mut self, call: CallId, taken: Taken) {
        let at = call.slot();
        if at >= self.waiting.len() {
            self.waiting.resize(at + 1, None);
        }
        self.waiting[at] = Some((call, taken));
        if taken.0 >= self.slots.len() {
            self.slots.resize(taken.0 + 1, 0);
        }
        self.slots[taken.0] = at;
    }

    /// Tells the callers, those that there still are.
    pub fn complete(&mut self, done: &mut Vec<(CallId, Completion)>) {
        let mut done = done.drain(..);
        while done.len() > 0 {
            let next = done.as_slice().iter().take(TOLD_AT_ONCE).map(|(call, _)| self.waiting.get(call.slot()));
            next.clone().for_each(prefetch);
            let mut book = self.desk.book();
            next.flatten().flatten().for_each(|(_, Taken(place))| prefetch_whole(book.places.get(*place)));
            for (call, completion) in done.by_ref().take(TOLD_AT_ONCE) {
                let waits =
                    self.waiting.get_mut(call.slot()).and_then(|waits| waits.take_if(|(waits, _)| *waits == call));
                let waker = waits.and_then(|(_, Taken(place))| book.settle(place, completion));
                self.wakers.extend(waker);
            }
            drop(book);
            self.wakers.drain(..).for_each(Waker::wake);
        }
    }

    /// Takes out the calls whose caller is gone. Costs nothing while none is.
    pub fn abandoned(&mut self) -> Vec<CallId> {
        if !self.desk.any_gone.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut book = self.desk.book();
        self.desk.any_gone.store(false, Ordering::Relaxed);
        let mut calls = Vec::new();
        for place in mem::take(&mut book.abandoned) {
            let waits = self.slots.get(place).and_then(|&slot| self.waiting.get_mut(slot));
            match waits.and_then(|waits| waits.take_if(|(_, Taken(at))| *at == place)) {
                Some((call, _)) => {
                    book.leave(place);
                    calls.push(call);
                }
                // The driver has yet to take it.
                None => {
                    book.abandoned.push(place);
                    self.desk.any_gone.store(true, Ordering::Relaxed);
                }
            }
        }
        calls
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut book = self.desk.book();
        book.closed = true;
        let news = mem::take(&mut book.news);
        let told = |state: &State| if let State::Waiting(waker) = state { Some(waker.clone()) } else { None };
        let wakers: Vec<Waker> = book.places.iter().filter_map(told).collect();
        drop(book);
        drop(news);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;
    use ringkv_session::{Ask, ClientId, Session, SessionConfig};
    use std::pin::pin;

    fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn session() -> Session {
        Session::new(SessionConfig::new(Vec::new(), ClientId([1; 16])), clock::now(), 0)
    }

    /// Has the session name what is there.
    fn name(seat: &mut Seat, session: &mut Session) -> Vec<CallId> {
        let mut news = News::default();
        seat.take_more(&mut news);
        let name = |(call, taken)| {
            let name = session.submit(clock::now(), call);
            seat.seat(name, taken);
            name
        };
        news.calls.into_iter().map(name).collect()
    }

    #[test]
    fn a_place_is_used_again_when_its_caller_was_answered_or_the_driver_has_seen_that_it_left() {
        let ((calls, mut seat), mut session) = (open(), session());
        let free = |calls: &Calls| calls.0.0.book().free.len();
        {
            let mut answered = pin!(calls.make(Call::new(Ask::Map)));
            assert!(poll(answered.as_mut()).is_pending());
            let names = name(&mut seat, &mut session);
            assert!(poll(answered.as_mut()).is_pending());
            seat.complete(&mut vec![(names[0], Completion::Got(Ok(None)))]);
            assert_eq!(free(&calls), 0, "its answer lies there");
            assert!(matches!(poll(answered.as_mut()), Poll::Ready(Some(Completion::Got(Ok(None))))));
        }
        assert_eq!(free(&calls), 1);
        for told in [true, false] {
            let mut names = Vec::new();
            {
                let mut abandoned = pin!(calls.make(Call::new(Ask::Map)));
                assert!(poll(abandoned.as_mut()).is_pending());
                names.extend(name(&mut seat, &mut session));
            }
            assert_eq!(free(&calls), 0, "the driver still knows it");
            if told {
                seat.complete(&mut vec![(names[0], Completion::Got(Ok(None)))]);
            } else {
                assert_eq!(seat.abandoned(), names);
            }
            assert_eq!((free(&calls), calls.0.0.book().abandoned.len()), (1, 0));
        }
    }

    #[test]
    fn an_answer_that_nobody_fetches_frees_its_place() {
        let ((calls, mut seat), mut session) = (open(), session());
        {
            let mut answered = pin!(calls.make(Call::new(Ask::Map)));
            assert!(poll(answered.as_mut()).is_pending());
            let names = name(&mut seat, &mut session);
            seat.complete(&mut vec![(names[0], Completion::Got(Ok(None)))]);
        }
        assert_eq!(calls.0.0.book().free.len(), 1);
        assert!(seat.abandoned().is_empty());
    }

    #[test]
    fn places_of_a_crowd_are_not_kept_for_good() {
        let ((calls, mut seat), mut session) = (open(), session());
        let mut crowd: Vec<_> = (0..=PLACES_KEPT).map(|_| Box::pin(calls.make(Call::new(Ask::Map)))).collect();
        assert!(crowd.iter_mut().all(|one| poll(one.as_mut()).is_pending()));
        let names = name(&mut seat, &mut session);
        seat.complete(&mut names.into_iter().map(|name| (name, Completion::Got(Ok(None)))).collect());
        assert!(crowd.iter_mut().all(|one| poll(one.as_mut()).is_ready()));
        assert_eq!(calls.0.0.book().places.len(), 0);
    }

    #[test]
    fn who_waits_is_told_when_the_driver_goes() {
        let ((calls, mut seat), mut session) = (open(), session());
        let (mut seated, mut queued) = (pin!(calls.make(Call::new(Ask::Map))), pin!(calls.make(Call::new(Ask::Map))));
        assert!(poll(seated.as_mut()).is_pending());
        name(&mut seat, &mut session);
        assert!(poll(queued.as_mut()).is_pending());
        drop(seat);
        assert!(matches!(poll(seated.as_mut()), Poll::Ready(None)));
        assert!(matches!(poll(queued.as_mut()), Poll::Ready(None)));
        assert!(matches!(poll(pin!(calls.make(Call::new(Ask::Map)))), Poll::Ready(None)), "nobody will take it");
    }

    #[test]
    fn the_driver_is_told_when_the_last_caller_goes() {
        let (calls, seat) = open();
        let other = calls.clone();
        let mut out = News::default();
        let mut take = pin!(seat.take(&mut out));
        drop(calls);
        assert!(poll(take.as_mut()).is_pending());
        drop(other);
        assert_eq!(poll(take.as_mut()), Poll::Ready(false));
    }
}
