//! Returns the locked memory of glommio's I/O buffers, which serve only its own files and are therefore never used.
//!
//! glommio registers these buffers with each of its 3 io_uring instances, and each registration counts toward
//! `RLIMIT_MEMLOCK`. The first cores of a large node would thus leave nothing for the queues of the others. glommio has
//! no setting against that and hides its descriptors, so this module finds them by the address of the buffers.

#![expect(unsafe_code, reason = "calls `io_uring_register` on a descriptor of glommio")]

use std::fs;

/// The least I/O memory that an executor can have.
pub(super) const BYTES: usize = 64 << 10;
const IORING_UNREGISTER_BUFFERS: libc::c_long = 1;

/// Unregisters the I/O memory of the running executor. After a failure, the memory merely stays locked.
pub(super) fn unlock() {
    let inside = glommio::allocate_dma_buffer(1).as_bytes().as_ptr().addr();
    for entry in fs::read_dir("/proc/self/fdinfo").into_iter().flatten().flatten() {
        let info = fs::read_to_string(entry.path()).unwrap_or_default();
        if registered_address(&info).is_some_and(|start| (start..start + BYTES).contains(&inside))
            && let Ok(fd) = entry.file_name().to_string_lossy().parse::<libc::c_long>()
        {
            // SAFETY: the descriptor belongs to this thread's executor, which has no operation on these buffers.
            unsafe { libc::syscall(libc::SYS_io_uring_register, fd, IORING_UNREGISTER_BUFFERS, 0usize, 0usize) };
        }
    }
}

/// Returns the address of the only registered buffer in the `fdinfo` of an io_uring instance.
fn registered_address(info: &str) -> Option<usize> {
    let (_, buffer) = info.split_once("UserBufs:\t1\n    0: 0x")?;
    let (address, _length) = buffer.split_once('/')?;
    usize::from_str_radix(address, 16).ok()
}
