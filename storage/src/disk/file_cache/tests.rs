use super::*;

/// Opens `count` files through `cache`. Each holds its own number.
fn open_files(cache: &'static FileCache, count: u8) -> (tempfile::TempDir, Vec<FileHandle>) {
    let dir = tempfile::tempdir().unwrap();
    let root = Root::open(dir.path()).unwrap().buffered();
    let open = |number: u8| {
        std::fs::write(dir.path().join(number.to_string()), [number]).unwrap();
        cache.open(&root, &number.to_string()).unwrap()
    };
    let files = (0..count).map(open).collect();
    (dir, files)
}

fn read(handle: &FileHandle) -> Result<u8, DiskError> {
    let mut byte = [0];
    handle.file()?.read_at(0, &mut byte).map(|_| byte[0])
}

fn cached(cache: &FileCache) -> usize {
    lock(&cache.queue).slots.len()
}

#[test]
fn threads_read_more_files_than_the_cache_holds() {
    static CACHE: FileCache = FileCache::new(|| 4);
    let (_dir, files) = open_files(&CACHE, 32);
    std::thread::scope(|scope| {
        for step in [1, 3, 5, 7, 9, 11] {
            let files = &files;
            scope.spawn(move || {
                for number in (0..500).map(|n| n * step % 32) {
                    assert_eq!(usize::from(read(&files[number]).unwrap()), number);
                    assert!(cached(&CACHE) <= 4);
                }
            });
        }
    });
    drop(files);
    assert_eq!(cached(&CACHE), 0);
}

#[test]
fn frequently_used_file_stays_open() {
    static CACHE: FileCache = FileCache::new(|| 4);
    let (dir, files) = open_files(&CACHE, 32);
    read(&files[0]).unwrap();
    // Only an open descriptor can read a removed file.
    std::fs::remove_file(dir.path().join("0")).unwrap();
    for file in &files[1..] {
        assert_eq!(read(&files[0]).unwrap(), 0);
        read(file).unwrap();
    }
    for file in &files[1..] {
        read(file).unwrap();
    }
    assert!(matches!(read(&files[0]), Err(DiskError::NotFound { .. })));
    assert_eq!(cached(&CACHE), 3, "a failed open holds no place in the cache");
}

#[test]
fn descriptors_in_use_are_not_evicted() {
    static CACHE: FileCache = FileCache::new(|| 2);
    let (_dir, files) = open_files(&CACHE, 3);
    let descriptors: Vec<_> = files.iter().map(|file| file.descriptor().unwrap()).collect();
    assert_eq!(descriptors.iter().map(|descriptor| descriptor.is_excess).collect::<Vec<_>>(), [false, false, true]);
    drop(descriptors);
    assert!(!files[2].descriptor().unwrap().is_excess);
}
