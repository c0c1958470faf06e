//! The names and formats of a node's data directory (`storage/FORMAT.md` §4).
//!
//! The node, its stores, the simulator and the offline tools all take them from here, and do their own I/O. The format
//! of the cluster map's copies is in [`crate::map_file`].

mod identity;
pub mod session_keys;

pub use identity::{Identity, IdentityError, Membership, parse_incarnation};

use ringkv_wire::ids::KeyspaceId;

/// The file on which a process holds an `flock` while it uses the directory.
pub const LOCK_FILE: &str = "LOCK";
/// The file that holds the [`Identity`].
pub const IDENTITY_FILE: &str = "identity";
/// The file that holds the node's own copy of the cluster map.
pub const MAP_FILE: &str = "map";
/// The start of the name of each directory and map file of a store.
pub const STORE_PREFIX: &str = "store-";
/// The end of the name of the scratch directory that a store uses while it waits for a reset.
pub const SCRATCH_SUFFIX: &str = ".reset";
/// The end of the name of the folder in which a store keeps the files of its diverged replicas.
pub const DIVERGED_SUFFIX: &str = ".diverged";
/// The folder in which an offline repair keeps the corrupt files, within a store's directory.
pub const LOST_AND_FOUND: &str = "lost+found";
/// The directory of the WAL, within a store's directory.
pub const WAL_DIR: &str = "log";
/// The keyspace of a tree that holds the store's own records, such as the session table. Clients cannot access it.
pub const INTERNAL_KEYSPACE: KeyspaceId = KeyspaceId(0);

/// Returns the directory that store number `store` uses after its reset in `reset_epoch`, or before any reset if that
/// is 0. The store's map files are always named after its first directory.
///
/// ```
/// use ringkv_shard::data_dir::{parse_store_dir, store_dir};
/// assert_eq!([store_dir(3, 0), store_dir(3, 57)], ["store-0003", "store-0003.57"]);
/// assert_eq!(parse_store_dir("store-0003.57"), Some((3, 57)));
/// assert_eq!(parse_store_dir("store-0003.map.0"), None);
/// ```
pub fn store_dir(store: u16, reset_epoch: u64) -> String {
    after_reset(&format!("{STORE_PREFIX}{store:04}"), reset_epoch)
}

/// Like [`store_dir`], for the store whose first directory is `first`.
pub(crate) fn after_reset(first: &str, reset_epoch: u64) -> String {
    if reset_epoch == 0 { first.to_owned() } else { format!("{first}.{reset_epoch}") }
}

/// Returns the reset epoch for which [`after_reset`] appends `suffix`, if there is one.
pub(crate) fn reset_epoch_of(suffix: &str) -> Option<u64> {
    if suffix.is_empty() { Some(0) } else { suffix.strip_prefix('.')?.parse().ok() }
}

/// Returns the store number and the reset epoch of a name from [`store_dir`], or `None` for another kind of name.
pub fn parse_store_dir(name: &str) -> Option<(u16, u64)> {
    let rest = name.strip_prefix(STORE_PREFIX)?;
    let (store, reset_epoch) = rest.split_once('.').unwrap_or((rest, "0"));
    Some((store.parse().ok()?, reset_epoch.parse().ok()?))
}
