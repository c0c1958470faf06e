use super::*;
use crate::disk::DiskBuf;
use crate::disk::mapped::{MAPPINGS_MAX, Section, whole_pages};
use ringkv_testbed::{LoopDisk, Tmpfs};

fn root() -> (tempfile::TempDir, Root) {
    let dir = tempfile::tempdir().unwrap();
    let root = Root::open(dir.path()).unwrap();
    (dir, root)
}

fn filled(bytes: usize) -> DiskBuf {
    let mut buf = DiskBuf::zeroed(bytes);
    buf.iter_mut().enumerate().for_each(|(i, b)| *b = (i % 251) as u8);
    buf
}

#[test]
fn paths_cannot_escape_the_root() {
    let (_dir, root) = root();
    for bad in ["/etc/passwd", "..", "a/../../b", "a//b", "a/", ".", "a\0b"] {
        assert!(root.join(bad).is_err(), "{bad:?}");
        assert!(root.open_file(bad, OpenMode::Create).is_err(), "{bad:?}");
    }
    assert!(root.join("").is_ok());
    assert!(root.join("store-0000/log/segment-1.log").is_ok());
}

#[test]
fn symlinks_are_not_followed() {
    let (dir, root) = root();
    std::fs::write(dir.path().join("real"), b"x").unwrap();
    std::os::unix::fs::symlink("real", dir.path().join("link")).unwrap();
    assert!(root.open_file("link", OpenMode::Read).is_err());
}

#[test]
fn create_does_not_replace_and_probe_leaves_nothing() {
    let (_dir, root) = root();
    assert!(root.list("").unwrap().is_empty());
    root.open_file("a", OpenMode::Create).unwrap();
    assert!(root.open_file("a", OpenMode::Create).is_err());
    assert!(matches!(root.open_file("b", OpenMode::Write), Err(DiskError::NotFound { .. })));
}

#[test]
fn files_can_be_listed_renamed_and_removed() {
    let (_dir, root) = root();
    root.create_dir("store-0000/log").unwrap();
    root.create_dir("store-0000/log").unwrap();
    root.open_file("store-0000/log/b", OpenMode::Create).unwrap();
    root.open_file("store-0000/log/a", OpenMode::Create).unwrap();
    assert_eq!(root.list("store-0000/log").unwrap(), ["a", "b"]);
    root.rename("store-0000/log/a", "store-0000/log/b").unwrap();
    root.sync_dir("store-0000/log").unwrap();
    root.sync_dir("").unwrap();
    assert_eq!(root.list("store-0000/log").unwrap(), ["b"]);
    root.remove("store-0000/log/b").unwrap();
    assert!(matches!(root.remove("store-0000/log/b"), Err(DiskError::NotFound { .. })));
}

#[test]
fn allocate_zero_fills_and_keeps_existing_data() {
    let (dir, root) = root();
    for root in [root.clone(), root.buffered()] {
        let file = root.open_file("seg", OpenMode::Create).unwrap();
        file.write_at(0, &filled(ALIGN)).unwrap();
        file.allocate(3 << 20).unwrap();
        file.allocate(1 << 20).unwrap();
        assert_eq!(file.size().unwrap(), 3 << 20);
        let bytes = std::fs::read(dir.path().join("seg")).unwrap();
        assert_eq!(bytes[..ALIGN], filled(ALIGN)[..]);
        assert!(bytes[ALIGN..].iter().all(|b| *b == 0));
        root.remove("seg").unwrap();
    }
}

#[test]
fn allocate_extends_a_file_of_unaligned_size() {
    let (dir, root) = root();
    std::fs::write(dir.path().join("odd"), [7; 5000]).unwrap();
    let file = root.open_file("odd", OpenMode::Write).unwrap();
    file.allocate(5001).unwrap();
    let bytes = std::fs::read(dir.path().join("odd")).unwrap();
    assert_eq!(bytes.len(), 8192);
    assert!(bytes[..5000].iter().all(|b| *b == 7));
    assert!(bytes[5000..].iter().all(|b| *b == 0));
}

#[test]
fn zero_range_zeroes_only_the_range() {
    let (dir, root) = root();
    for root in [root.clone(), root.buffered()] {
        let file = root.open_file("f", OpenMode::Create).unwrap();
        file.write_at(0, &filled(4 * ALIGN)).unwrap();
        let supported = file.zero_range(ALIGN as u64, 2 * ALIGN as u64).unwrap();
        let mut expected = filled(4 * ALIGN);
        if supported {
            expected[ALIGN..3 * ALIGN].fill(0);
        }
        assert_eq!(std::fs::read(dir.path().join("f")).unwrap(), expected[..]);
        root.remove("f").unwrap();
    }
}

#[test]
fn reads_stop_at_the_end() {
    let (dir, root) = root();
    std::fs::write(dir.path().join("f"), [9; 5000]).unwrap();
    for root in [root.clone(), root.buffered()] {
        let file = root.open_file("f", OpenMode::Read).unwrap();
        let mut buf = filled(4 * ALIGN);
        assert_eq!(file.read_at(0, &mut buf).unwrap(), 5000);
        assert!(buf[..5000].iter().all(|b| *b == 9));
        assert_eq!(file.read_at(8192, &mut buf).unwrap(), 0);
    }
}

#[test]
fn sections_match_the_file_contents() {
    let (_dir, root) = root();
    let file = root.open_file("table", OpenMode::Create).unwrap();
    let content = filled(4 * ALIGN);
    file.write_at(0, &content).unwrap();
    for range in [0..1, 100..9000, 4096..8192, 16383..16384, 5..5, 0..16384] {
        let expected = &content[range.start as usize..range.end as usize];
        let section = Section::load(&file, range.clone()).unwrap();
        assert_eq!(&section.into_mapped()[..], expected);
        let copy = Section::load_copy(&file, range).unwrap();
        assert!(!copy.is_mapped());
        assert_eq!(&copy.into_mapped()[..], expected);
    }
}

#[test]
fn verified_section_ignores_a_later_write_to_its_file() {
    let (dir, root) = root();
    let path = dir.path().join("table");
    std::fs::write(&path, [7; ALIGN]).unwrap();
    let file = root.buffered().open_file("table", OpenMode::Read).unwrap();
    let section = Section::load(&file, 1..9).unwrap().into_mapped();
    let other = std::fs::File::options().write(true).open(&path).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&other, &[0; ALIGN], 0).unwrap();
    assert_eq!(section[..], [7; 8]);
}

#[test]
fn sections_use_a_bounded_number_of_mappings() {
    let (dir, root) = root();
    std::fs::write(dir.path().join("table"), [7; ALIGN]).unwrap();
    let file = root.buffered().open_file("table", OpenMode::Read).unwrap();
    let sections: Vec<_> = (0..MAPPINGS_MAX + 10).map(|_| Section::load(&file, 1..9).unwrap()).collect();
    assert!(sections.iter().filter(|section| section.is_mapped()).count() <= MAPPINGS_MAX);
    assert!(sections.into_iter().all(|section| section.into_mapped()[..] == [7; 8]));
}

#[test]
fn out_of_bounds_section_is_an_error() {
    let (_dir, root) = root();
    let file = root.open_file("table", OpenMode::Create).unwrap();
    file.write_at(0, &filled(ALIGN)).unwrap();
    assert!(Section::load(&file, 4000..4097).is_err());
    assert!(Section::load(&file, 5000..5001).is_err());
}

#[test]
fn full_disk_reports_no_space_and_undoes_the_allocation() {
    let Some(tiny) = Tmpfs::mount(tempfile::tempdir().unwrap(), 1) else { return };
    let root = Root::open(tiny.path()).unwrap();
    let file = root.open_file("seg", OpenMode::Create).unwrap();
    file.allocate(64 << 10).unwrap();
    assert!(matches!(file.allocate(4 << 20), Err(DiskError::NoSpace { .. })));
    assert_eq!(file.size().unwrap(), 64 << 10);
    file.allocate(128 << 10).unwrap();
    // A write that runs out of space partway must also fail.
    let file = root.open_file("table", OpenMode::Create).unwrap();
    let result = file.write_at(0, &filled(2 << 20));
    std::assert_matches!(result, Err(DiskError::NoSpace { .. } | DiskError::ShortWrite { .. }));
}

#[test]
fn read_only_root_rejects_all_changes() {
    let (dir, root) = root();
    std::fs::write(dir.path().join("a"), [7; 5000]).unwrap();
    drop(root);
    let file_count = || std::fs::read_dir(dir.path()).unwrap().count();
    let root = Root::read_only(dir.path()).unwrap();
    let mut buf = DiskBuf::zeroed(8192);
    assert_eq!(root.open_file("a", OpenMode::Read).unwrap().read_at(0, &mut buf).unwrap(), 5000);
    assert!(buf[..5000].iter().all(|byte| *byte == 7));
    assert!(root.open_file("a", OpenMode::Write).is_err());
    assert!(root.open_file("b", OpenMode::Create).is_err());
    assert!(root.create_dir("c").is_err() && root.rename("a", "d").is_err() && root.remove("a").is_err());
    assert_eq!((root.list("").unwrap(), file_count()), (vec!["a".to_owned()], 1));
    assert!(matches!(Root::read_only(&dir.path().join("none")), Err(DiskError::NotFound { .. })));
    assert!(!dir.path().join("none").exists());
}

#[test]
fn allocated_file_is_overwritten_on_a_full_btrfs() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = LoopDisk::mount(dir.path(), "mkfs.btrfs -q", 128, 512) else { return };
    let file = Root::open(disk.path()).unwrap().open_file("segment", OpenMode::Create).unwrap();
    file.allocate(1 << 20).unwrap();
    disk.fill();
    file.write_at(0, &filled(1 << 20)).and_then(|()| file.sync_data()).unwrap();
}

#[test]
fn files_are_readable_on_a_disk_with_sectors_of_16_kib() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = LoopDisk::mount(dir.path(), "mkfs.xfs -q -b size=16k -s size=16k", 320, 16 << 10) else { return };
    let read = |root: Root| root.open_file("a", OpenMode::Read)?.read_at(ALIGN as u64, &mut DiskBuf::zeroed(ALIGN));
    let root = Root::open(disk.path()).unwrap();
    root.open_file("a", OpenMode::Create).unwrap().write_at(0, &filled(3 * ALIGN)).unwrap();
    assert_eq!(read(root).unwrap(), ALIGN);
    // The probe for direct I/O cannot create its file on a full disk, and a read-only root does not try.
    let filler = File::create(disk.path().join("reserved")).unwrap();
    let [free_bytes, _] = disk_bytes(disk.path()).unwrap();
    rustix::fs::fallocate(filler, rustix::fs::FallocateFlags::empty(), 0, free_bytes - (8 << 20)).unwrap();
    disk.fill();
    let results = [Root::open, Root::read_only].map(|open| read(open(disk.path()).unwrap()));
    std::assert_matches!(results, [Ok(ALIGN), Ok(ALIGN)]);
}

#[test]
fn advised_range_consists_of_whole_pages_of_any_size() {
    for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
        let start = 7 * page_bytes;
        assert_eq!(
            whole_pages(start + page_bytes - 1..start + page_bytes + 1, page_bytes),
            start..start + 2 * page_bytes
        );
        assert_eq!(whole_pages(start..start + page_bytes, page_bytes), start..start + page_bytes);
    }
}
