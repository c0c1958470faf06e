//! The size limit and the usage of keyspaces in `kvctl keyspace`.

use bytesize::ByteSize;
use ringkv_admin::{Admin, ClusterMap, KeyspaceUsage};
use ringkv_wire::ring::size_limits::SIZE_LIMIT_BYTES_MIN;
use ringkv_wire::ring::topology::KeyspaceInfo;
use serde::Serialize;
use serde_json::json;

use super::{Row, rows_table};
use crate::ClusterArgs;
use crate::output::{or_dash, print_result, table};

/// The value of `--size-limit`: bytes, or `None` for `off`.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimit(pub Option<u64>);

pub fn parse_size_limit(text: &str) -> Result<SizeLimit, &'static str> {
    match text.parse() {
        Ok(ByteSize(bytes @ SIZE_LIMIT_BYTES_MIN..)) => Ok(SizeLimit(Some(bytes))),
        _ if text == "off" => Ok(SizeLimit(None)),
        _ => Err("expected off, or a size of at least 1MiB, e.g. 10GiB"),
    }
}

/// A keyspace in the list. All fields of its usage are null if the token may not see them.
#[derive(Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    row: &'a Row,
    size_bytes: Option<u64>,
    size_is_complete: Option<bool>,
    reads_per_s: Option<f64>,
    writes_per_s: Option<f64>,
    full: Option<bool>,
}

impl<'a> Listed<'a> {
    fn new(row: &'a Row, usage: Option<&KeyspaceUsage>, is_full: bool) -> Listed<'a> {
        let rounded = |rate: f64| (rate * 10.0).round() / 10.0;
        Listed {
            row,
            size_bytes: usage.map(|it| it.bytes),
            size_is_complete: usage.map(|it| it.is_complete),
            reads_per_s: usage.map(|it| rounded(it.reads_per_s)),
            writes_per_s: usage.map(|it| rounded(it.writes_per_s)),
            full: usage.map(|_| is_full),
        }
    }

    fn cells(&self) -> Option<[String; 5]> {
        let size = format!("{}{}", if self.size_is_complete? { "" } else { "at least " }, ByteSize(self.size_bytes?));
        let limit = or_dash(self.row.size_limit_bytes.map(ByteSize)) + if self.full? { " (full)" } else { "" };
        Some([self.row.name.clone(), size, limit, self.reads_per_s?.to_string(), self.writes_per_s?.to_string()])
    }
}

/// Runs `kvctl keyspace list`.
pub async fn list(admin: &Admin, args: &ClusterArgs) {
    let map = &admin.map;
    let usage = admin.keyspace_usage().await;
    let rows: Vec<Row> = map.keyspaces.iter().map(|keyspace| Row::new(map, keyspace)).collect();
    let listed = |(info, row): (&KeyspaceInfo, _)| Listed::new(row, usage.get(&info.id), map.is_full(info.id));
    let listed = Vec::from_iter(map.keyspaces.iter().zip(&rows).map(listed));
    let mut unused = map.size_limits.bytes.clone();
    unused.retain(|name, _| map.keyspace(name).is_none());
    let mut usage = table(["keyspace", "size", "limit", "reads/s", "writes/s"]);
    usage.add_rows(listed.iter().filter_map(Listed::cells));
    for (name, &bytes) in &unused {
        usage.add_row([name, "no keyspace", &ByteSize(bytes).to_string(), "-", "-"]);
    }
    let text = format!("{}\n\n{}", rows_table(&rows), usage.trim_fmt());
    print_result(args, json!({"epoch": map.epoch, "keyspaces": listed, "unused_size_limits": unused}), text);
}

/// Describes the size limit that `map` has for `name`, as the end of a command's report.
pub fn describe_limit(map: &ClusterMap, name: &str) -> String {
    match (map.size_limits.bytes.get(name).copied().map(ByteSize), map.keyspace(name)) {
        (None, _) => String::new(),
        (Some(limit), Some(_)) => format!(" Its size limit is {limit}."),
        (Some(limit), None) => format!(
            " A later keyspace of this name gets the size limit of {limit}, until `kvctl keyspace alter {name} \
             --size-limit off`."
        ),
    }
}

/// Runs `kvctl keyspace alter --size-limit`.
pub async fn set_limit(admin: &mut Admin, name: &str, bytes: Option<u64>, args: &ClusterArgs) -> anyhow::Result<()> {
    let epoch = admin.set_size_limit(name, bytes).await?;
    let text = match bytes.map(ByteSize) {
        None => format!("Removed the size limit of keyspace {name}."),
        Some(limit) if admin.map.keyspace(name).is_some() => {
            format!("Set the size limit of keyspace {name} to {limit}.")
        }
        Some(_) => format!("Keyspace {name} does not exist.{}", describe_limit(&admin.map, name)),
    };
    print_result(args, json!({"epoch": epoch, "size_limit_bytes": bytes, "keyspaces": [name]}), text);
    Ok(())
}
