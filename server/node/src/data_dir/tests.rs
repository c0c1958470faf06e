use super::*;
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::ring::topology::NodeInfo;

fn open(path: &Path) -> Result<DataDir, DirError> {
    DataDir::open(path, None, 2)
}

/// Returns a map that lists the node of `dir` as node 7.
fn map_with(dir: &DataDir) -> ClusterMap {
    let node = NodeInfo::new(NodeId(7), "db7:7400".parse().unwrap(), 2);
    let node = NodeInfo { incarnation: dir.identity().incarnation, ..node };
    ClusterMap::from_members(ClusterId([3; 16]), &[node], &[], &[])
}

#[test]
fn identity_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/data");
    let mut first = open(&path).unwrap();
    assert!(matches!(first.identity(), Identity { stores: 2, membership: None, initialized_stores: 0, .. }));
    first.mark_seeded("db1 db1:7400").unwrap();
    let membership = first.record_membership(&map_with(&first)).unwrap();
    assert_eq!(membership, Membership { cluster: ClusterId([3; 16]), node: NodeId(7) });
    assert_eq!([first.count_boot().unwrap(), first.count_boot().unwrap()], [1, 2]);
    first.mark_initialized().unwrap();
    let identity = *first.identity();
    drop(first);
    let reopened = DataDir::open(&path, Some(2), 9).unwrap();
    assert_eq!(*reopened.identity(), identity);
    assert_eq!(saved_map::load(&path, &identity), Some(map_with(&reopened)));
}

#[test]
fn closed_directory_opens_while_a_copy_of_its_lock_descriptor_exists() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path()).unwrap();
    // A child process has such a copy between `fork` and `exec`.
    let _inherited = first.watch.lock.0.try_clone().unwrap();
    assert!(matches!(open(dir.path()), Err(DirError::Locked { .. })));
    drop(first);
    open(dir.path()).unwrap();
}

#[test]
fn saved_map_is_used_only_if_it_is_intact_and_lists_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let own = open(dir.path()).unwrap();
    let other = open(other.path()).unwrap();
    let load = || saved_map::load(dir.path(), own.identity());
    saved_map::write(dir.path(), &map_with(&other)).unwrap();
    assert_eq!(load(), None);
    // This is the state after a crash between the two steps of `record_membership`.
    saved_map::write(dir.path(), &map_with(&own)).unwrap();
    assert_eq!(load(), Some(map_with(&own)));
    let mut bytes = std::fs::read(dir.path().join("map")).unwrap();
    bytes[40] ^= 1;
    std::fs::write(dir.path().join("map"), bytes).unwrap();
    assert_eq!(load(), None);
}

#[test]
fn second_open_fails_while_locked() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path()).unwrap();
    let message = open(dir.path()).unwrap_err().to_string();
    assert!(message.contains("another process") && message.contains(&std::process::id().to_string()), "{message}");
    drop(first);
    open(dir.path()).unwrap();
}

#[test]
fn store_count_only_grows_and_old_stores_stay_initialized() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = open(dir.path()).unwrap();
    first.record_membership(&map_with(&first)).unwrap();
    first.mark_initialized().unwrap();
    drop(first);
    let counts = || read_identity(dir.path()).unwrap().map(|it| (it.stores, it.initialized_stores));
    for stores in [3, 5] {
        DataDir::open(dir.path(), Some(stores), 2).unwrap().grow(stores).unwrap();
        assert_eq!(counts(), Some((stores, 2)));
    }
    assert!(matches!(DataDir::open(dir.path(), Some(4), 2), Err(DirError::FewerStores { recorded: 5, .. })));
    open(dir.path()).unwrap().mark_initialized().unwrap();
    assert_eq!(counts(), Some((5, 5)));
}

#[test]
fn other_version_or_corrupt_identity_is_rejected_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("identity");
    let with = |keys: &str| {
        format!("version = 5\nincarnation = \"0000000000000001\"\nstores = 1\nseeded = true\nboots = 0\n{keys}")
    };
    for (text, unsupported) in [
        ("version = 6\nfuture = true\n".into(), true),
        ("version = 2\n".into(), true),
        (String::new(), false),
        ("version = 5\n".into(), false),
        (with("initialized = false\ncluster = \"xx\"\nnode = 1\n"), false),
        (with("initialized = false\nnode = 1\n"), false),
        (with("initialized = true\n"), false),
        ("not toml at all".into(), false),
    ] {
        std::fs::write(&path, &text).unwrap();
        let error = open(dir.path()).unwrap_err();
        assert_eq!(matches!(error, DirError::UnsupportedVersion { .. }), unsupported, "{error}");
        assert!(unsupported || matches!(error, DirError::Corruption { .. }), "{error}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }
}

#[test]
fn stores_without_identity_file_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("store-0000")).unwrap();
    assert!(matches!(open(dir.path()), Err(DirError::Corruption { .. })));
    assert!(!dir.path().join("identity").exists());
}
