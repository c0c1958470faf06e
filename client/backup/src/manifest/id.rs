//! The names of backups, which also order them.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use super::BACKUPS;

/// The last time that RFC 3339 can express, Unix ms.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// The name of a backup, such as `20261227T110952.123Z-9f3a1c07`: the time at which it began, and a random number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupId {
    /// The cluster's time in Unix ms, raised above that of all earlier IDs of the location.
    pub started_ms: u64,
    /// Tells apart backups that began in the same millisecond.
    pub random: u32,
}

impl BackupId {
    /// Returns the name of the backup's manifest within its location.
    pub fn manifest_file(self) -> String {
        format!("{BACKUPS}/{self}.manifest")
    }

    pub(crate) fn pending_file(self) -> String {
        format!("{BACKUPS}/{self}.pending")
    }

    /// Returns the name of the file without which the backup may not become complete.
    pub(crate) fn permit_file(self) -> String {
        format!("{BACKUPS}/{self}.permit")
    }

    /// Returns the backup whose ID is the start of the file name `name`.
    pub(crate) fn from_prefix(name: &str) -> Option<BackupId> {
        name.get(.."20261227T110952.123Z-9f3a1c07".len())?.parse().ok()
    }

    /// Returns the time at which the backup began, in RFC 3339.
    pub fn started(self) -> String {
        let time = UNIX_EPOCH + Duration::from_millis(self.started_ms.min(TIME_MS_MAX));
        humantime::format_rfc3339_millis(time).to_string()
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.started().replace(['-', ':'], ""), self.random)
    }
}

impl FromStr for BackupId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<BackupId, &'static str> {
        let parse = || {
            let (time, random) = text.split_once('-')?;
            let part = |from, to| time.get(from..to);
            let date = [part(0, 4)?, part(4, 6)?, part(6, 11)?].join("-");
            let minute = part(11, 13)?;
            let time = humantime::parse_rfc3339(&format!("{date}:{minute}:{}", part(13, 20)?)).ok()?;
            let started_ms = time.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64;
            Some(BackupId { started_ms, random: u32::from_str_radix(random, 16).ok()? })
        };
        parse().filter(|id| id.to_string() == text).ok_or("expected an ID as `kvctl backup list` shows it")
    }
}
