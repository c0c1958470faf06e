//! The [`Credential`] with which a client connects to a secured cluster.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::{env, fmt};

/// The start of every credential. It includes the format version.
const PREFIX: &str = "ringkv1.";
/// The length of a token in base64url. The pins of a credential are at least as long.
const TOKEN_CHARS: usize = 43;
/// The most bytes that are read from a credential file.
const FILE_BYTES_MAX: u64 = 16 << 10;
/// The environment variable that names a credential file.
const FILE_VARIABLE: &str = "RINGKV_CREDENTIAL_FILE";
/// The environment variable that holds a credential.
const VARIABLE: &str = "RINGKV_CREDENTIAL";

/// The SHA-256 hash of a CA's public key or, in a credential of release 0.1, of its whole certificate.
pub type Pin = [u8; 32];

/// The reason why a credential cannot be loaded. The message never contains the credential.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CredentialError(String);

/// A secret token, and the pins of the certificate authorities (CAs) by which its holder recognizes the cluster.
///
/// The text form is `ringkv1.<pins>.<token>`, in unpadded base64url. `Debug` hides the token.
///
/// ```
/// let text = ringkv_net::Credential::new(vec![[1; 32]], [2; 32]).expose();
/// assert_eq!(text.parse::<ringkv_net::Credential>()?.token(), [2; 32]);
/// # Ok::<(), ringkv_net::CredentialError>(())
/// ```
#[derive(Clone)]
pub struct Credential {
    pins: Arc<[Pin]>,
    token: [u8; 32],
    /// The file that each new connection reads again.
    file: Option<Arc<Path>>,
    /// Whether the token comes from `file` too.
    is_token_from_file: bool,
}

impl Credential {
    /// Creates a credential from the pins of one or more CAs, and a token.
    pub fn new(pins: Vec<Pin>, token: [u8; 32]) -> Credential {
        Credential { pins: pins.into(), token, file: None, is_token_from_file: false }
    }

    /// Reads a credential file. Each new connection reads the file again, so a replaced file needs no restart.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or holds no credential.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Credential, CredentialError> {
        let path = path.as_ref();
        let mut text = String::new();
        if path.to_string_lossy().starts_with(PREFIX) || has_credential(&path.to_string_lossy()) {
            return Err(CredentialError(format!("expected a file name, but got a credential; put it in {VARIABLE}")));
        }
        let failed = |cause: &dyn fmt::Display| {
            CredentialError(format!("cannot use the credential file {}: {cause}", path.display()))
        };
        let file = File::open(path).map_err(|e| failed(&e))?;
        (&file).take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(|e| failed(&e))?;
        let credential: Credential = text.parse().map_err(|e| failed(&e))?;
        // A pipe cannot be read twice, and the working directory may change.
        let is_regular = file.metadata().is_ok_and(|metadata| metadata.is_file());
        let file = std::path::absolute(path).ok().filter(|_| is_regular).map(Arc::from);
        Ok(Credential { file, is_token_from_file: true, ..credential })
    }

    /// Loads the file that `RINGKV_CREDENTIAL_FILE` names, or else the value of `RINGKV_CREDENTIAL`. Returns `None` if
    /// both are unset or empty.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if the text is no credential.
    pub fn from_env() -> Result<Option<Credential>, CredentialError> {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        if let Some(path) = variable(FILE_VARIABLE) {
            return Credential::from_file(path).map(Some);
        }
        let parsed = variable(VARIABLE).map(|text| text.to_string_lossy().parse()).transpose();
        parsed.map_err(|e| CredentialError(format!("cannot use {VARIABLE}: {e}")))
    }

    /// Loads `file` if there is one, as for a tool's `--credential-file`, and otherwise [`Credential::from_env`].
    ///
    /// # Errors
    /// Those of [`Credential::from_file`] and [`Credential::from_env`].
    pub fn from_file_or_env(file: Option<&Path>) -> Result<Option<Credential>, CredentialError> {
        file.map_or_else(Credential::from_env, |path| Credential::from_file(path).map(Some))
    }

    /// Returns the secret token.
    pub fn token(&self) -> [u8; 32] {
        self.token
    }

    /// Returns the pins of the CAs.
    pub fn pins(&self) -> &[Pin] {
        &self.pins
    }

    /// Returns a credential for the same cluster with another token.
    pub fn with_token(&self, token: [u8; 32]) -> Credential {
        Credential { token, is_token_from_file: false, ..self.clone() }
    }

    /// Returns the text form, which contains the secret.
    pub fn expose(&self) -> String {
        format!("{PREFIX}{}.{}", BASE64.encode(self.pins.concat()), BASE64.encode(self.token))
    }

    /// Returns the credential as its file has it now. A file that is missing or half written changes nothing.
    pub(crate) fn reloaded(&self) -> Credential {
        match self.file.as_ref().map(Credential::from_file) {
            Some(Ok(current)) if self.is_token_from_file => current,
            Some(Ok(current)) => current.with_token(self.token),
            Some(Err(_)) | None => self.clone(),
        }
    }
}

impl FromStr for Credential {
    type Err = CredentialError;

    /// Parses the text form. White space around it is ignored.
    fn from_str(text: &str) -> Result<Credential, CredentialError> {
        let parse = || {
            let (pins, token) = text.trim().strip_prefix(PREFIX)?.split_once('.')?;
            let pins = BASE64.decode(pins).ok()?;
            let token = BASE64.decode(token).ok()?.try_into().ok()?;
            let (pins @ [_, ..], []) = pins.as_chunks() else { return None };
            Some(Credential::new(pins.to_vec(), token))
        };
        parse().ok_or_else(|| {
            CredentialError(format!("expected one line of the form `{PREFIX}<pins>.<token>`; copy all of it again"))
        })
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("file", &self.file).finish_non_exhaustive()
    }
}

/// Returns whether `text` contains a credential. A host name such as `ringkv1.example.com` has no part that long.
pub fn has_credential(text: &str) -> bool {
    let is_base64 = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
    text.split(PREFIX).skip(1).any(|rest| rest.chars().take_while(is_base64).count() >= TOKEN_CHARS)
}

/// Replaces a setting that contains a credential, such as a URL that was passed as a seed, before a message quotes it.
pub fn redact(setting: String) -> String {
    if has_credential(&setting) { "<text with a credential>".into() } else { setting }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips_and_no_error_shows_the_secret() {
        let credential = Credential::new(vec![[1; 32], [2; 32]], [77; 32]);
        let text = credential.expose();
        let secret = BASE64.encode([77; 12]);
        let parsed: Credential = format!(" {text}\n").parse().unwrap();
        assert_eq!((parsed.pins(), parsed.token()), (credential.pins(), credential.token()));
        for end in 0..text.len() {
            assert!(!text[..end].parse::<Credential>().unwrap_err().to_string().contains(&secret));
        }
        assert!(Credential::new(Vec::new(), [77; 32]).expose().parse::<Credential>().is_err());
        for path in [format!(" {text}"), format!("ringkv://{text}@db1"), text] {
            assert!(!Credential::from_file(path).unwrap_err().to_string().contains(&secret));
        }
        assert_eq!(format!("{credential:?}"), "Credential { file: None, .. }");
    }
}
