//! `kvctl token`: creates, lists and revokes the tokens of a secured cluster. See `docs/protect/access.md`.

mod recover;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Subcommand};
use ringkv::Credential;
use ringkv_net::admin::AdminError;
use ringkv_process::errln;
use ringkv_wire::access::{Grant, Token, TokenInfo};
use ringkv_wire::msg::admin::Command;
use serde_json::json;

use super::tls::{Chains, repin};
use crate::manage::cluster::parse_millis;
use crate::output::{or_dash, print_result, strings, table, time_text};
use crate::{ClusterArgs, refused};

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token, and print its credential. The cluster keeps only a hash, so it cannot show the credential again.
    Create {
        /// The name under which the token is listed and logged: up to 64 ASCII letters, digits, `_`, `-` and `.`.
        name: String,
        /// A right of the token: read, write or admin, with :KEYSPACE or for the whole cluster; monitor, for status
        /// and metrics without data; or join, to add one node. Write includes read, and admin includes both.
        #[arg(long = "grant", required = true, value_delimiter = ',', value_name = "RIGHT[:KEYSPACE]")]
        grants: Vec<Grant>,
        #[command(flatten)]
        options: NewToken,
    },
    /// List the tokens, with their grants and their expiry.
    List,
    /// Revoke a token, and close its connections and watches.
    ///
    /// The command refuses to revoke the last token that can administer the cluster.
    Revoke {
        /// The token's name.
        name: String,
        /// Revoke the last administrator's token that does not expire, if one that expires remains.
        #[arg(long)]
        force: bool,
    },
    /// Create an administrator's token without a credential, by means of a member's key. The cluster must be running.
    Recover(recover::RecoverArgs),
}

/// The options of the commands that create a token.
#[derive(Debug, Args)]
pub struct NewToken {
    /// Time after which the token expires, such as 12h or 90d [default: never].
    #[arg(long, value_name = "DURATION", value_parser = parse_millis)]
    ttl: Option<u64>,
    /// Write the credential to this new file, with mode 0600, instead of printing it.
    #[arg(long, value_name = "FILE")]
    credential_out: Option<PathBuf>,
}

/// Runs `kvctl token`.
pub async fn run(command: TokenCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    match command {
        TokenCommand::Create { name, grants, options } => {
            let admin = args.connect().await?;
            // Without a credential the cluster is not secured, and it says so in its refusal.
            let (pins, chains) = match args.credential()? {
                Some(own) => Chains::fetch(&own, &admin).await.map(|it| (it.pins_for_credential(&own), Some(it)))?,
                None => (Vec::new(), None),
            };
            let pins = Credential::new(pins, [0; 32]);
            for name in
                grants.iter().filter_map(|it| it.keyspace.as_ref()).filter(|it| admin.map.keyspace(it).is_none())
            {
                errln!("Note: keyspace {name} does not exist yet.");
            }
            let apply = async |command: Command| {
                let epoch = admin.apply(command.clone()).await?;
                if let (Command::CreateToken { hash, .. }, Some(chains)) = (command, &chains) {
                    repin::record_new(&admin, hash, pins.pins(), chains).await;
                }
                Ok(epoch)
            };
            create(args, (name, grants), &options, &pins, apply).await?;
        }
        TokenCommand::List => list(args).await?,
        TokenCommand::Revoke { name, force } => {
            check_name(&name)?;
            let epoch = args.connect().await?.apply(Command::RevokeToken { name: name.clone(), force }).await?;
            print_result(args, json!({"epoch": epoch, "revoked": name}), format!("Revoked token {name}."));
        }
        TokenCommand::Recover(recover) => recover::run(recover, args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Keeps a secret that was given by mistake out of the audit log.
fn check_name(name: &str) -> anyhow::Result<()> {
    match name.parse::<Token>() {
        Ok(_) => Err(refused("expected the name of a token, but got its secret; see `kvctl token list`".into())),
        Err(_) => Ok(()),
    }
}

/// Creates a token by passing its command to `apply`, and outputs a credential with the pins of `pins`.
async fn create(
    args: &ClusterArgs,
    (name, grants): (String, Vec<Grant>),
    options: &NewToken,
    pins: &Credential,
    apply: impl AsyncFnOnce(Command) -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    check_name(&name)?;
    let token = Token::generate(rand::random());
    let file = options.credential_out.as_deref();
    // The file comes first, so that no token exists whose secret is lost.
    if let Some(file) = file {
        let written = ringkv_files::create_new(file, pins.with_token(token.to_bytes()).expose() + "\n");
        written.with_context(|| format!("cannot create {}, so no token was created", file.display()))?;
    }
    let command = Command::CreateToken {
        name: name.clone(),
        hash: token.hash(),
        grants: grants.clone(),
        ttl_ms: options.ttl,
        joins: None,
        origin: None,
    };
    let epoch = apply(command).await.map_err(|error| {
        if matches!(error.downcast_ref(), Some(AdminError::OutcomeUnknown(_))) {
            return error.context(format!("if `kvctl token list` shows token {name}, revoke it before you try again"));
        }
        let _best_effort = file.map(std::fs::remove_file);
        error
    })?;
    let credential = pins.with_token(token.with_epoch(epoch).to_bytes()).expose();
    let mut json = json!({"epoch": epoch, "name": name, "grants": grants, "ttl_ms": options.ttl});
    let Some(file) = file else {
        json["credential"] = credential.as_str().into();
        // The credential exists nowhere else, so a failure to print it must be an error.
        crate::print_or_exit(if args.json { format!("{json:#}") } else { credential });
        errln!("Created token {name}. Keep its credential secret; it cannot be shown again.");
        return Ok(());
    };
    // The first content works too, but a node that lags would refuse it instead of asking for a retry.
    let _best_effort = ringkv_files::replace(file, credential + "\n");
    json["credential_file"] = file.display().to_string().into();
    print_result(args, json, format!("Created token {name}, and wrote its credential to {}.", file.display()));
    Ok(())
}

async fn list(args: &ClusterArgs) -> anyhow::Result<()> {
    let mut admin = args.connect().await?;
    let tokens = admin.tokens().await?;
    let now_ms = admin.synchronize().await?.now_ms();
    let mut rows = table(["token", "grants", "created", "expires", "notes"]);
    let mut objects = Vec::new();
    for token @ TokenInfo { name, grants, created_ms, expires_ms, joins_left, origin, .. } in &tokens {
        let expired = token.has_expired(now_ms);
        let created_ms = Some(*created_ms).filter(|&ms| ms > 0);
        let expires = expires_ms.map_or("never".into(), |ms| time_text(ms) + if expired { " (expired)" } else { "" });
        let texts = strings(grants);
        let notes =
            [joins_left.map(|joins| format!("joins left: {joins}")), origin.map(|it| format!("stems from {it}"))];
        let notes = Vec::from_iter(notes.into_iter().flatten()).join(", ");
        rows.add_row([name.clone(), texts.join(","), or_dash(created_ms.map(time_text)), expires, notes]);
        objects.push(json!({
            "name": name, "grants": grants, "created_ms": created_ms, "expires_ms": expires_ms, "expired": expired,
            "joins_left": joins_left, "origin": origin,
        }));
    }
    print_result(args, json!({"tokens": objects}), rows.trim_fmt());
    Ok(())
}
