//! io_uring provided buffers (`IORING_REGISTER_PBUF_RING`).
//!
//! The kernel picks a buffer only when data arrives, so a pending receive needs no memory of its own.

use crate::disk::uring::driver::{Completion, Uring};
use bytes::Bytes;
use io_uring::cqueue;
use io_uring::types::BufRingEntry;
use memmap2::MmapMut;
use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering};

/// A group of equally sized receive buffers, registered with one io_uring instance.
///
/// The buffers are not locked in memory. The driver keeps them alive until it is closed.
pub struct ProvidedBuffers {
    memory: Rc<Memory>,
    group: u16,
    count: u16,
    bytes: u32,
    /// Total number of buffers handed to the kernel, modulo 2^16.
    tail: Cell<u16>,
}

/// The buffer queue and the buffers. Both are anonymous mappings, so they are page-aligned and never move. They are
/// accessed only through raw pointers, because the kernel accesses them too.
struct Memory {
    entries: *mut BufRingEntry,
    buffers: *mut u8,
    _owned: [MmapMut; 2],
}

impl ProvidedBuffers {
    /// Registers `count` buffers of `bytes` each as buffer group `group`.
    ///
    /// # Panics
    /// If `count` is not a power of two or exceeds 32,768.
    pub fn new(uring: &Uring, group: u16, count: u16, bytes: u32) -> io::Result<ProvidedBuffers> {
        assert!(count.is_power_of_two() && count <= 1 << 15, "buffer count {count} is not a power of two up to 2^15");
        let mut entries = MmapMut::map_anon(usize::from(count) * size_of::<BufRingEntry>())?;
        let mut buffers = MmapMut::map_anon(usize::from(count) * bytes as usize)?;
        let memory = Rc::new(Memory {
            entries: entries.as_mut_ptr().cast(),
            buffers: buffers.as_mut_ptr(),
            _owned: [entries, buffers],
        });
        let address = memory.entries as u64;
        // SAFETY: `memory` owns the buffer queue and the buffers added below, and the driver keeps it alive.
        unsafe {
            uring.register(memory.clone(), |submitter| {
                submitter.register_buf_ring_with_flags(address, count, group, 0)
            })?;
        }
        let provided = ProvidedBuffers { memory, group, count, bytes, tail: Cell::new(0) };
        for id in 0..count {
            provided.recycle(id);
        }
        Ok(provided)
    }

    /// Returns the buffer group ID to set on receive entries.
    pub fn group(&self) -> u16 {
        self.group
    }

    /// Copies out the received bytes and returns the buffer to the kernel. Returns `None` if no buffer was used.
    ///
    /// # Safety
    /// The driver must have just dispatched `completion`, for an entry that selects from this group. Call this only
    /// once per completion: afterward, the kernel owns the buffer again.
    pub unsafe fn take(&self, completion: &Completion) -> Option<Bytes> {
        let id = cqueue::buffer_select(completion.flags)?;
        assert!(id < self.count, "buffer ID {id} is not in this group");
        let filled = completion.result.max(0) as usize;
        assert!(filled <= self.bytes as usize, "the completion is longer than its buffer");
        let at = usize::from(id) * self.bytes as usize;
        // SAFETY: The range lies within the mapping. The kernel does not write to the buffer until `recycle`.
        let arrived = unsafe { std::slice::from_raw_parts(self.memory.buffers.add(at), filled) };
        let copy = Bytes::copy_from_slice(arrived);
        self.recycle(id);
        Some(copy)
    }

    /// Hands buffer `id` to the kernel.
    fn recycle(&self, id: u16) {
        let tail = self.tail.get();
        let slot = usize::from(tail & (self.count - 1));
        let at = usize::from(id) * self.bytes as usize;
        // SAFETY: `slot` is one of the `count` mapped entries, and the kernel reads it only after the tail advances.
        // The setters do not touch the first entry's reserved field, which holds the tail.
        unsafe {
            let entry = &mut *self.memory.entries.add(slot);
            entry.set_addr(self.memory.buffers.add(at) as u64);
            entry.set_len(self.bytes);
            entry.set_bid(id);
        }
        let tail = tail.wrapping_add(1);
        self.tail.set(tail);
        // SAFETY: The tail is an aligned `u16` in the mapping. Only this thread writes it, and the kernel reads it.
        unsafe {
            AtomicU16::from_ptr(BufRingEntry::tail(self.memory.entries).cast_mut()).store(tail, Ordering::Release)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::uring::driver::{OpOwner, UringOptions};
    use io_uring::squeue::Flags;
    use io_uring::{opcode, types};
    use ringkv_testbed::or_skip;
    use std::cell::RefCell;
    use std::io::Write;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    struct Receiver {
        from: UnixStream,
        provided: ProvidedBuffers,
        got: RefCell<Vec<u8>>,
        last: Cell<Option<i32>>,
    }
    impl OpOwner for Receiver {
        fn complete(self: Rc<Self>, _: u32, completion: Completion) {
            // SAFETY: Each completion is taken exactly once, here.
            if let Some(bytes) = unsafe { self.provided.take(&completion) } {
                self.got.borrow_mut().extend_from_slice(&bytes);
            }
            self.last.set(completion.last.then_some(completion.result));
        }
    }

    #[test]
    fn buffers_are_recycled() {
        let Some(uring) = or_skip("io_uring", Uring::new(UringOptions::default())) else { return };
        let provided = ProvidedBuffers::new(&uring, 3, 4, 64).unwrap();
        let (mut to, from) = UnixStream::pair().unwrap();
        let receiver = Rc::new(Receiver { from, provided, got: RefCell::default(), last: Cell::new(None) });
        let mut sent = Vec::new();
        for round in 0..100u8 {
            let entry = opcode::Recv::new(types::Fd(receiver.from.as_raw_fd()), std::ptr::null_mut(), 0)
                .buf_group(receiver.provided.group())
                .build()
                .flags(Flags::BUFFER_SELECT);
            // SAFETY: `receiver` owns the descriptor, and the driver keeps the buffers alive.
            unsafe { uring.push(entry, receiver.clone(), 0) };
            to.write_all(&[round; 50]).unwrap();
            sent.extend_from_slice(&[round; 50]);
            while uring.in_flight() > 0 {
                uring.poll_blocking().unwrap();
            }
            assert_eq!(receiver.last.get(), Some(50));
        }
        assert_eq!(*receiver.got.borrow(), sent);
    }
}
