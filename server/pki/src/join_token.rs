//! The [`JoinToken`], which is all that a new node needs to know about its cluster.

use crate::Error;
use ringkv_net::Credential;
use ringkv_wire::address::Address;
use std::str::FromStr;

/// A credential with the right to join, and the addresses of some members. The text form is `<credential>@<seeds>`.
#[derive(Clone, Debug)]
pub struct JoinToken {
    /// The secret, and the pins by which the node recognizes the cluster.
    pub credential: Credential,
    /// The members to ask. If there are none, the node has only its own seeds.
    pub seeds: Vec<Address>,
}

impl JoinToken {
    /// Returns the text form, which contains the secret.
    pub fn expose(&self) -> String {
        let seeds: Vec<String> = self.seeds.iter().map(Address::to_string).collect();
        format!("{}@{}", self.credential.expose(), seeds.join(","))
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<JoinToken, Error> {
        let (credential, seeds) = text.trim().split_once('@').unwrap_or((text, ""));
        let seeds: Option<_> = seeds.split_terminator(',').map(|seed| seed.parse().ok()).collect();
        let token = credential.parse().ok().zip(seeds).map(|(credential, seeds)| JoinToken { credential, seeds });
        token.ok_or_else(|| Error("the join token is malformed; copy the whole line that kvctl has printed".into()))
    }
}
