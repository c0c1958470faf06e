//! A backup location in a local directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Component, Path, PathBuf};

use anyhow::anyhow;
use bytes::Bytes;

use super::{Entry, Location, Reply};
use crate::repository::{FILE_BYTES_MAX, Full, damaged, too_large};

/// Linux's error number for a read of a bad sector, or of a block that fails the file system's checksum.
const EIO: i32 = 5;

/// The path of a directory that exists.
pub struct Directory(pub PathBuf);

impl Directory {
    /// Runs `job` on a blocking thread, with the path of the file `name`.
    async fn run<T: Send + 'static>(
        &self,
        action: &str,
        name: &str,
        job: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        // The names of layers come from a manifest, which may be unauthenticated.
        if !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(damaged(name, "is outside the location"));
        }
        let path = self.0.join(name);
        tokio::task::spawn_blocking(move || job(&path)).await?.map_err(|error| {
            if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
                return Full(format!("cannot {action} {name}: {error}")).into();
            }
            if action == "read" && error.raw_os_error() == Some(EIO) {
                return damaged(name, format_args!("cannot be read: {error}"));
            }
            if error.kind() == ErrorKind::ReadOnlyFilesystem {
                // The remedy depends on the caller's sandbox, so the caller needs the error's kind.
                return anyhow::Error::new(error).context(format!("cannot {action} {name}"));
            }
            anyhow!("cannot {action} {name}: {error}; check the permissions and the free space of the location")
        })
    }
}

impl Location for Directory {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> Reply<'a, ()> {
        let depth = name.split('/').count();
        Box::pin(self.run("write", name, move |path| {
            path.parent().map_or(Ok(()), ringkv_files::create_dir_all)?;
            ringkv_files::replace(path, &body)?;
            // Each folder up to the location may have a new entry.
            path.ancestors().skip(1).take(depth).try_for_each(sync_folder)
        }))
    }

    fn get<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        Box::pin(async move {
            let open = |path: &Path| if_found(File::open(path).and_then(|file| Ok((file.metadata()?.len(), file))));
            let Some((bytes, file)) = self.run("read", name, open).await? else { return Ok(None) };
            if bytes > FILE_BYTES_MAX {
                return Err(too_large(name));
            }
            let mut body = Vec::with_capacity(bytes as usize);
            self.run("read", name, move |_| file.take(bytes).read_to_end(&mut body).map(|_| Some(body.into()))).await
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        // The top folders stay, because another command may be about to write to them.
        let is_in_layer = name.split('/').count() > 2;
        Box::pin(self.run("delete", name, move |path| {
            let Some(folder) = path.parent() else { return Ok(()) };
            let _owner = ringkv_files::act_as_owner(folder)?;
            // The target of a link is outside the location, and may hold other files.
            if is_in_layer && folder.is_symlink() {
                return if_found(fs::remove_file(folder)).map(drop);
            }
            if_found(fs::remove_file(path))?;
            // A crash must not bring back a manifest whose layers a prune has deleted since.
            if_found(sync_folder(folder))?;
            if is_in_layer {
                let _fails_unless_empty = fs::remove_dir(folder);
            }
            Ok(())
        }))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Entry>> {
        Box::pin(self.run("list", folder, |path| {
            let mut entries = Vec::new();
            for entry in if_found(fs::read_dir(path))?.into_iter().flatten() {
                let entry = entry?;
                // Another command may have deleted the file since the listing.
                if let (Ok(name), Some(metadata)) = (entry.file_name().into_string(), if_found(entry.metadata())?) {
                    entries.push(Entry { name, bytes: (!metadata.is_dir()).then_some(metadata.len()) });
                }
            }
            Ok(entries)
        }))
    }
}

/// Creates `path` and its missing parents for the owner only, and makes their names durable.
pub(super) fn create(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|folder| !folder.exists()).count();
    ringkv_files::create_dir_all(&path)?;
    path.ancestors().skip(1).take(missing).try_for_each(sync_folder)
}

fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::Damaged;

    #[tokio::test]
    async fn files_are_replaced_listed_and_deleted_with_their_layer() {
        let dir = tempfile::tempdir().unwrap();
        let repository = crate::location::open(dir.path().to_str().unwrap(), false).unwrap();
        repository.delete("data/a/0").await.unwrap();
        repository.put("data/a/0", b"older".to_vec()).await.unwrap();
        let bytes = repository.put("data/a/0", b"new".to_vec()).await.unwrap();
        assert_eq!(repository.get("data/a/0").await.unwrap().unwrap(), "new");
        assert_eq!(Vec::from_iter(repository.list("data").await.unwrap()), ["a"]);
        assert_eq!(repository.delete_folder("data/a").await.unwrap(), bytes);
        assert!(repository.list("data").await.unwrap().is_empty());
        assert_eq!(repository.get("data/a/0").await.unwrap(), None);

        let outside = tempfile::tempdir().unwrap();
        File::create(outside.path().join("notes")).unwrap();
        std::os::unix::fs::symlink(outside.path(), dir.path().join("data/link")).unwrap();
        repository.delete_folder("data/link").await.unwrap();
        assert!(outside.path().join("notes").exists() && repository.list("data").await.unwrap().is_empty());

        File::create(dir.path().join("large")).unwrap().set_len(FILE_BYTES_MAX + 1).unwrap();
        for (name, problem) in [("large", "too large"), ("data/../../a", "outside"), ("/a", "outside")] {
            assert!(repository.get(name).await.unwrap_err().downcast::<Damaged>().unwrap().0.contains(problem));
        }
    }
}
