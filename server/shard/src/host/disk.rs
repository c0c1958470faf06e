//! The one [`Disk`] type of all stores, so that the storage engine is compiled once for the server and the simulator.

use futures_util::future::LocalBoxFuture;
use ringkv_storage::disk::file_cache::FileHandle;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::{Disk, DiskBuf, Mapped, OpenMode};
use ringkv_storage::error::DiskError;
use std::any::Any;
use std::ops::Range;
use std::rc::Rc;

/// The disk of a store. It forwards each call to its backend.
#[derive(Clone)]
pub struct StoreDisk(Backend);

/// The production disks have their own variants, because a trait object allocates a future for each call.
#[derive(Clone)]
enum Backend {
    Posix(PosixDisk),
    Uring(UringDisk),
    Boxed(Rc<dyn BoxedDisk>),
}

impl StoreDisk {
    /// Wraps a disk that makes blocking system calls on a helper thread.
    pub fn posix(disk: PosixDisk) -> StoreDisk {
        StoreDisk(Backend::Posix(disk))
    }

    /// Wraps the disk of the core's io_uring instance.
    pub fn uring(disk: UringDisk) -> StoreDisk {
        StoreDisk(Backend::Uring(disk))
    }

    /// Wraps any other disk, at the cost of one allocation per call.
    pub fn boxed(disk: impl Disk) -> StoreDisk {
        StoreDisk(Backend::Boxed(Rc::new(Adapter(disk))))
    }
}

/// An open file of a [`StoreDisk`]. Only the disk that has opened it may use it.
#[derive(Clone)]
pub struct StoreFile(File);

#[derive(Clone)]
enum File {
    Real(FileHandle),
    Boxed(Rc<dyn Any>),
}

impl StoreFile {
    /// Returns the handle of the backend.
    fn handle<F: 'static>(&self) -> &F {
        let handle = match &self.0 {
            File::Real(file) => (file as &dyn Any).downcast_ref(),
            File::Boxed(file) => file.downcast_ref(),
        };
        handle.expect("a file belongs to the disk that has opened it")
    }
}

type Call<'a, T> = LocalBoxFuture<'a, Result<T, DiskError>>;
type BufferCall<'a, T> = LocalBoxFuture<'a, (Result<T, DiskError>, DiskBuf)>;

/// Makes a [`BoxedDisk`] of a [`Disk`].
struct Adapter<D>(D);

/// Declares the listed methods in [`BoxedDisk`], and implements them for [`Adapter`]. `[file]` is an open file.
macro_rules! boxed_disk {
    ($(fn $name:ident<$a:lifetime>($([$file:ident])? $($argument:ident: $type:ty),*) -> $future:ty;)+) => {
        /// [`Disk`] in a form that allows a trait object.
        trait BoxedDisk {
            $(fn $name<$a>(&$a self, $($file: &$a StoreFile,)? $($argument: $type),*) -> $future;)+
            fn open<'a>(&'a self, path: &'a str, mode: OpenMode) -> Call<'a, File>;
            fn check_path(&self, path: &str, file: Option<&StoreFile>) -> Result<(), DiskError>;
            fn free_bytes(&self) -> Option<u64>;
            fn total_bytes(&self) -> Option<u64>;
            fn extra_files_max(&self) -> usize;
            fn sector_bytes(&self) -> usize;
        }

        impl<D: Disk> BoxedDisk for Adapter<D> {
            $(fn $name<$a>(&$a self, $($file: &$a StoreFile,)? $($argument: $type),*) -> $future {
                Box::pin(self.0.$name($($file.handle(),)? $($argument),*))
            })+
            fn open<'a>(&'a self, path: &'a str, mode: OpenMode) -> Call<'a, File> {
                Box::pin(async move { Ok(File::Boxed(Rc::new(self.0.open(path, mode).await?))) })
            }
            fn check_path(&self, path: &str, file: Option<&StoreFile>) -> Result<(), DiskError> {
                self.0.check_path(path, file.map(StoreFile::handle))
            }
            fn free_bytes(&self) -> Option<u64> {
                self.0.free_bytes()
            }
            fn total_bytes(&self) -> Option<u64> {
                self.0.total_bytes()
            }
            fn extra_files_max(&self) -> usize {
                self.0.extra_files_max()
            }
            fn sector_bytes(&self) -> usize {
                self.0.sector_bytes()
            }
        }
    };
}

boxed_disk! {
    fn size<'a>([file]) -> Call<'a, u64>;
    fn read_at<'a>([file] offset: u64, buf: DiskBuf) -> BufferCall<'a, usize>;
    fn write_at<'a>([file] offset: u64, buf: DiskBuf) -> BufferCall<'a, ()>;
    fn write_durable<'a>([file] offset: u64, buf: DiskBuf) -> BufferCall<'a, ()>;
    fn sync<'a>([file]) -> Call<'a, ()>;
    fn allocate<'a>([file] bytes: u64) -> Call<'a, ()>;
    fn map<'a>([file] range: Range<u64>) -> Call<'a, Mapped>;
    fn sync_dir<'a>(path: &'a str) -> Call<'a, ()>;
    fn create_dir<'a>(path: &'a str) -> Call<'a, ()>;
    fn rename<'a>(from: &'a str, to: &'a str) -> Call<'a, ()>;
    fn link<'a>(from: &'a str, to: &'a str) -> Call<'a, ()>;
    fn remove<'a>(path: &'a str) -> Call<'a, ()>;
    fn remove_dir<'a>(path: &'a str) -> Call<'a, ()>;
    fn list<'a>(path: &'a str) -> Call<'a, Vec<String>>;
}

/// Implements each of the listed methods by calling it on the backend. `[file]` is an open file.
macro_rules! forward {
    ($(async fn $name:ident($([$file:ident])? $($argument:ident: $type:ty),*) -> $output:ty;)+) => {$(
        async fn $name(&self, $($file: &StoreFile,)? $($argument: $type),*) -> $output {
            match &self.0 {
                Backend::Posix(disk) => disk.$name($($file.handle(),)? $($argument),*).await,
                Backend::Uring(disk) => disk.$name($($file.handle(),)? $($argument),*).await,
                Backend::Boxed(disk) => disk.$name($($file,)? $($argument),*).await,
            }
        }
    )+};
    ($(fn $name:ident() -> $output:ty;)+) => {$(
        fn $name(&self) -> $output {
            match &self.0 {
                Backend::Posix(disk) => disk.$name(),
                Backend::Uring(disk) => disk.$name(),
                Backend::Boxed(disk) => disk.$name(),
            }
        }
    )+};
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide the backend's own")]
impl Disk for StoreDisk {
    type File = StoreFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<StoreFile, DiskError> {
        let file = match &self.0 {
            Backend::Posix(disk) => File::Real(disk.open(path, mode).await?),
            Backend::Uring(disk) => File::Real(disk.open(path, mode).await?),
            Backend::Boxed(disk) => disk.open(path, mode).await?,
        };
        Ok(StoreFile(file))
    }

    fn check_path(&self, path: &str, file: Option<&StoreFile>) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Posix(disk) => disk.check_path(path, file.map(StoreFile::handle)),
            Backend::Uring(disk) => disk.check_path(path, file.map(StoreFile::handle)),
            Backend::Boxed(disk) => disk.check_path(path, file),
        }
    }

    forward! {
        async fn size([file]) -> Result<u64, DiskError>;
        async fn read_at([file] offset: u64, buf: DiskBuf) -> (Result<usize, DiskError>, DiskBuf);
        async fn write_at([file] offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
        async fn write_durable([file] offset: u64, buf: DiskBuf) -> (Result<(), DiskError>, DiskBuf);
        async fn sync([file]) -> Result<(), DiskError>;
        async fn allocate([file] bytes: u64) -> Result<(), DiskError>;
        async fn map([file] range: Range<u64>) -> Result<Mapped, DiskError>;
        async fn sync_dir(path: &str) -> Result<(), DiskError>;
        async fn create_dir(path: &str) -> Result<(), DiskError>;
        async fn rename(from: &str, to: &str) -> Result<(), DiskError>;
        async fn link(from: &str, to: &str) -> Result<(), DiskError>;
        async fn remove(path: &str) -> Result<(), DiskError>;
        async fn remove_dir(path: &str) -> Result<(), DiskError>;
        async fn list(path: &str) -> Result<Vec<String>, DiskError>;
    }
    forward! {
        fn free_bytes() -> Option<u64>;
        fn total_bytes() -> Option<u64>;
        fn extra_files_max() -> usize;
        fn sector_bytes() -> usize;
    }
}
