use super::*;

fn expected(node: u32) -> ExpectedIdentity {
    ExpectedIdentity { node: NodeId(node), cluster: Some(ClusterId([3; 16])), stores: None, stores_if_new: 2 }
}

#[test]
fn identity_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/data");
    let mut first = DataDir::open(&path, &expected(1)).unwrap();
    assert_eq!((first.identity().stores, first.identity().initialized), (2, false));
    let incarnation = first.identity().incarnation;
    assert_ne!(incarnation.0, 0);
    assert_eq!([first.count_boot().unwrap(), first.count_boot().unwrap()], [1, 2]);
    first.mark_initialized().unwrap();
    drop(first);
    let reopened =
        DataDir::open(&path, &ExpectedIdentity { stores: Some(2), stores_if_new: 9, ..expected(1) }).unwrap();
    assert_eq!(reopened.identity().incarnation, incarnation);
    assert_eq!((reopened.identity().initialized, reopened.identity().boots), (true, 2));
    // Without a configured cluster ID, the directory's ID is used.
    drop(reopened);
    let reopened = DataDir::open(&path, &ExpectedIdentity { cluster: None, ..expected(1) }).unwrap();
    assert_eq!(reopened.identity().cluster, ClusterId([3; 16]));
}

#[test]
fn second_open_fails_while_locked() {
    let dir = tempfile::tempdir().unwrap();
    let first = DataDir::open(dir.path(), &expected(1)).unwrap();
    let message = DataDir::open(dir.path(), &expected(1)).unwrap_err().to_string();
    assert!(message.contains("another process") && message.contains(&std::process::id().to_string()), "{message}");
    drop(first);
    DataDir::open(dir.path(), &expected(1)).unwrap();
}

#[test]
fn foreign_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(DataDir::open(dir.path(), &expected(1)).unwrap());
    for wrong in [
        expected(2),
        ExpectedIdentity { cluster: Some(ClusterId([4; 16])), ..expected(1) },
        ExpectedIdentity { stores: Some(3), ..expected(1) },
    ] {
        assert!(matches!(DataDir::open(dir.path(), &wrong), Err(DirError::Foreign { .. })), "{wrong:?}");
    }
}

#[test]
fn other_version_or_corrupt_identity_is_rejected_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("identity");
    for (text, unsupported) in [
        ("version = 3\nfuture = true\n", true),
        ("version = 1\n", true),
        ("", false),
        ("version = 2\n", false),
        (
            "version = 2\ncluster = \"xx\"\nnode = 1\nstores = 1\nincarnation = \"0000000000000001\"\nmade = true\n\
             [settings]\n",
            false,
        ),
        ("not toml at all", false),
    ] {
        std::fs::write(&path, text).unwrap();
        let error = DataDir::open(dir.path(), &expected(1)).unwrap_err();
        assert_eq!(matches!(error, DirError::UnsupportedVersion { .. }), unsupported, "{error}");
        assert!(unsupported || matches!(error, DirError::Corruption { .. }), "{error}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }
}

#[test]
fn stores_without_identity_file_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("store-0000")).unwrap();
    assert!(matches!(DataDir::open(dir.path(), &expected(1)), Err(DirError::Corruption { .. })));
    assert!(!dir.path().join("identity").exists());
}
