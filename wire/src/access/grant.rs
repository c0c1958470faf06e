//! Rights, and the grants that give a right on one keyspace or on the whole cluster.

use crate::limits::{NAME_BYTES_MAX, is_valid_name};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// What a token may do. Each of the first four rights includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum Right {
    /// Reads status reports, metrics and plans, which contain no keys or values. It exists only for the whole cluster.
    Monitor = 1,
    /// Gets, scans and watches keys.
    Read = 2,
    /// Changes keys. It includes reading, because commands return values and conditions reveal them.
    Write = 3,
    /// Creates, alters and drops a keyspace. On the whole cluster, it permits every admin command except a join.
    Admin = 4,
    /// Adds a node, which then receives the cluster's keys as a member. It exists only for the whole cluster.
    Join = 5,
}

/// A right on one keyspace or on the whole cluster. Its text is `read:orders`, or `read` for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Grant {
    /// The right.
    pub right: Right,
    /// The name of a keyspace, which need not exist. `None` means the cluster, with all present and future keyspaces.
    pub keyspace: Option<String>,
}

impl Right {
    /// All rights, in the order of their codes.
    pub const ALL: [Right; 5] = [Right::Monitor, Right::Read, Right::Write, Right::Admin, Right::Join];

    fn name(self) -> &'static str {
        match self {
            Right::Monitor => "monitor",
            Right::Read => "read",
            Right::Write => "write",
            Right::Admin => "admin",
            Right::Join => "join",
        }
    }
}

impl Grant {
    /// Returns the grant of `right` on the whole cluster.
    pub fn cluster(right: Right) -> Grant {
        Grant { right, keyspace: None }
    }

    /// Returns the grant of `right` on the keyspace `name`.
    pub fn keyspace(right: Right, name: impl Into<String>) -> Grant {
        Grant { right, keyspace: Some(name.into()) }
    }

    pub(super) fn allows(&self, right: Right, keyspace: Option<&str>) -> bool {
        let includes = if self.right == Right::Join { right == Right::Join } else { self.right >= right };
        includes && (self.keyspace.is_none() || self.keyspace.as_deref() == keyspace)
    }

    /// Checks that the right exists for a keyspace, and that a keyspace can have the name.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn validate(&self) -> Result<(), String> {
        let (right, Some(name)) = (self.right.name(), &self.keyspace) else { return Ok(()) };
        if matches!(self.right, Right::Monitor | Right::Join) {
            return Err(format!("the right `{right}` applies to the whole cluster; give it without a keyspace"));
        }
        if !is_valid_name(name, NAME_BYTES_MAX) {
            return Err(format!(
                "a keyspace's name has 1 to {NAME_BYTES_MAX} ASCII letters, digits, `_`, `-` and `.`; for all \
                 keyspaces, give `{right}` alone"
            ));
        }
        Ok(())
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.right.name())?;
        self.keyspace.iter().try_for_each(|name| write!(f, ":{name}"))
    }
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Grant, String> {
        let (name, keyspace) = text.split_once(':').map_or((text, None), |(name, rest)| (name, Some(rest.into())));
        let right = Right::ALL.into_iter().find(|right| right.name() == name);
        let right =
            right.ok_or("a grant is read, write or admin, each with an optional :KEYSPACE, or monitor or join")?;
        let grant = Grant { right, keyspace };
        grant.validate().map(|()| grant)
    }
}

impl From<Grant> for String {
    fn from(grant: Grant) -> String {
        grant.to_string()
    }
}

impl TryFrom<String> for Grant {
    type Error = String;

    fn try_from(text: String) -> Result<Grant, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_includes_the_lower_rights_within_its_scope() {
        let questions = ["monitor", "read:a", "write:a", "admin:a", "read:b", "read", "write", "admin", "join"];
        for (held, expected) in [
            ("monitor", "monitor"),
            ("read:a", "read:a"),
            ("write:a", "read:a write:a"),
            ("admin:a", "read:a write:a admin:a"),
            ("read", "monitor read:a read:b read"),
            ("admin", "monitor read:a write:a admin:a read:b read write admin"),
            ("join", "join"),
        ] {
            let held: Grant = held.parse().unwrap();
            let wanted = questions.iter().map(|text| text.parse::<Grant>().unwrap());
            let allowed = wanted.filter(|wanted| held.allows(wanted.right, wanted.keyspace.as_deref()));
            assert_eq!(allowed.map(String::from).collect::<Vec<_>>().join(" "), expected, "{held}");
        }
    }

    #[test]
    fn invalid_grants_are_refused() {
        for text in ["", "root", "read:", "read:*", "read:a:b", "monitor:a", "join:a", "READ"] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
    }
}
