//! The lease driver, which carries all calls of a client's locks and pins.
//!
//! It has its own call queue, session and connections, so a renewal shares no queue, window, sequence or socket with
//! the client's data. The acquires use it too, which keeps each release behind its acquire.

use crate::driver::call_queue::CallSender;
use std::sync::OnceLock;

/// A driver that starts with its first call.
pub(crate) struct LeaseDriver {
    /// `None` stands for a driver that had not started when the client was closed.
    driver: OnceLock<Option<CallSender>>,
    start: Box<dyn Fn() -> CallSender + Send + Sync>,
}

impl LeaseDriver {
    pub fn new(start: impl Fn() -> CallSender + Send + Sync + 'static) -> LeaseDriver {
        LeaseDriver { driver: OnceLock::new(), start: Box::new(start) }
    }

    pub fn get_or_start(&self) -> Option<&CallSender> {
        self.driver.get_or_init(|| Some((self.start)())).as_ref()
    }

    pub fn started(&self) -> Option<&CallSender> {
        self.driver.get()?.as_ref()
    }

    /// Closes the driver, or keeps it from starting.
    pub fn close(&self) {
        self.driver.get_or_init(|| None).iter().for_each(CallSender::close);
    }
}
