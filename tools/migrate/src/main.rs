//! Turns the data directories of commit a57d051, from before release 0.1, into files for `kvctl import`.
//!
//! Those directories have identity 1, WAL 1 and session table 1, which `storage/FORMAT.md` of that commit specifies.
//! The current engine still reads their manifests and tables. For each shard, the tool picks the replica that could win
//! an election, and replays its log over its tables. It changes no directory.

mod node;
mod replay;
mod replica;
mod tables;
mod wal;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Parser;
use node::Node;
use ringkv_wire::ids::KeyspaceId;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{BufWriter, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Turns the data directories of a stopped cluster from before release 0.1 into files for `kvctl import`.
#[derive(Parser)]
struct Args {
    /// The new folder for the files `keyspace-ID.jsonl`. It appears only when it is complete.
    #[arg(long, value_name = "FOLDER")]
    out: PathBuf,
    /// The data directories of the nodes, or copies of them. Each shard needs a majority of its replicas.
    #[arg(required = true, value_name = "DATA_DIR")]
    dirs: Vec<PathBuf>,
}

/// The file of one keyspace.
struct Output {
    file: BufWriter<File>,
    keys: u64,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(Args { out, dirs }: &Args) -> anyhow::Result<()> {
    ensure!(!out.exists(), "{} exists; give --out a new folder", out.display());
    let nodes: Vec<Node> = dirs.iter().map(|dir| Node::open(dir)).collect::<Result<_, _>>()?;
    let replicas = replica::choose(&nodes)?;

    let parent = out.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."));
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(parent);
    let folder = folder.with_context(|| format!("cannot create a folder in {}", parent.display()))?;
    let mut outputs = BTreeMap::new();
    for keyspace in nodes.iter().flat_map(Node::keyspaces) {
        let path = folder.path().join(file_name(keyspace));
        let file = BufWriter::new(File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?);
        outputs.insert(keyspace, Output { file, keys: 0 });
    }
    for (shard, replica) in replicas {
        let written = replica.for_each_row(|keyspace, key, value| {
            let output = outputs.get_mut(&keyspace).context("a key belongs to no keyspace of the identity files")?;
            output.write(key, value)
        });
        written.with_context(|| format!("cannot migrate shard {shard} from {}", replica.dir.display()))?;
    }
    for output in outputs.values_mut() {
        output.file.flush()?;
        output.file.get_ref().sync_all()?;
    }
    File::open(folder.path())?.sync_all()?;
    fs::rename(folder.path(), out).with_context(|| format!("cannot create {}", out.display()))?;
    File::open(parent)?.sync_all()?;
    for (keyspace, output) in outputs {
        println!("{}: {} keys", out.join(file_name(keyspace)).display(), output.keys);
    }
    Ok(())
}

fn file_name(keyspace: KeyspaceId) -> String {
    format!("keyspace-{}.jsonl", keyspace.0)
}

impl Output {
    fn write(&mut self, key: &[u8], value: &[u8]) -> anyhow::Result<()> {
        let line = Map::from_iter([field("key", key), field("value", value)]);
        self.keys += 1;
        writeln!(self.file, "{}", Value::Object(line)).context("cannot write to the folder of --out")
    }
}

fn field(name: &str, bytes: &[u8]) -> (String, Value) {
    match str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.into()),
        Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
    }
}
