//! Join tokens: making them, and the one that `start` keeps in the data folder.

use crate::actors::tables::TablesRef;
use crate::clock::Clock;
use crate::data_dir::DataDir;
use crate::database::{get, put};
use common::files::{read_text, write_secret};
use common::{CliError, entropy};
use protocol::access::Token;
use protocol::trust::{JoinToken, LABEL_ISSUER, TokenFields, UnixTime};
use std::time::Duration;
use tables::{Command, Refusal};
use zeroize::Zeroizing;

/// How long the token in the data folder is valid, and how many nodes it admits.
const FILE_TOKEN_HOURS: u64 = 30 * 24;
const FILE_TOKEN_USES: u32 = 1024;
/// Longest wait for the issuing key of a rotation that has just happened.
const KEY_WITHIN: Duration = Duration::from_secs(3);

/// Makes a token and lists it. With `issuer`, the nodes that it admits may admit others.
pub(crate) async fn issue(
    tables: &TablesRef,
    hours: u64,
    uses: u32,
    issuer: bool,
) -> Result<JoinToken, Refusal> {
    let (members, mut access) = (&tables.members, tables.members.access.subscribe());
    let _ = tokio::time::timeout(KEY_WITHIN, async {
        drop(access.wait_for(|it| !it.lacks_secrets).await);
    })
    .await;
    let issuing = members.issuing().ok_or_else(|| {
        Refusal::Other(match members.issuers().get(&members.id) {
            Some(true) => "no member that this one reaches has the current issuing key; run `dynamo-node rotate`",
            _ => "this member has no issuing key; ask one that `dynamo-node nodes ls` lists as an issuer",
        }.into())
    })?;
    let fields = TokenFields {
        cluster: members.membership().cluster(),
        issuer: issuing.node(),
        serial: u64::from_le_bytes(entropy().map_err(|error| Refusal::Other(error.line()))?),
        expires: UnixTime(Clock::unix().0.saturating_add(hours.saturating_mul(3600))),
        uses,
        labels: if issuer { vec![LABEL_ISSUER.into()] } else { Vec::new() },
        addresses: members.contact.cluster.clone(),
    };
    tables.command(Command::Token((&fields).into())).await?;
    Ok(JoinToken::issue(&issuing, fields))
}

/// Keeps a usable token in the file `join-token`. One whose file was deleted is revoked.
async fn renew_file(dir: &DataDir, tables: &TablesRef) -> Result<(), CliError> {
    let refused = |why: Refusal| CliError::new(why, "make a token with `dynamo-node token`");
    let file = dir.config.node.data_dir.join("join-token");
    let text = read_text(&file).map(Zeroizing::new);
    let found = text.ok().and_then(|text| JoinToken::parse(&text).ok());
    let mut token = found.map(|it| Token::from(&it.fields));
    let last: Option<Token> = get(&dir.records, "cluster", b"token")?;
    let is_valid = async |token: Token, seconds: u64| {
        let is_revoked = tables.read(move |it| it.access().is_revoked(&token)).await;
        is_revoked == Ok(false) && Clock::unix().0 + seconds <= token.expires.0
    };
    if let Some(last) = last.filter(|_| token.is_none())
        && is_valid(last, 0).await
    {
        tables.command(Command::RevokeToken(last.serial)).await.map_err(refused)?;
    }
    match token {
        // An older release has not listed it.
        Some(token) if is_valid(token, 3600).await => {
            tables.command(Command::Token(token)).await.map_err(refused)?;
        }
        _ => {
            let new =
                issue(tables, FILE_TOKEN_HOURS, FILE_TOKEN_USES, true).await.map_err(refused)?;
            write_secret(&file, &new.to_text(), true)?;
            token = Some((&new.fields).into());
        }
    }
    token
        .filter(|it| Some(*it) != last)
        .map_or(Ok(()), |it| put(&dir.records, "cluster", b"token", &it))
}

/// On an issuer, writes a join token and says how to use it.
pub(crate) async fn offer_join(dir: &DataDir, tables: &TablesRef) {
    if tables.members.issuing().is_none() {
        return;
    }
    if let Err(error) = renew_file(dir, tables).await {
        return tracing::warn!("the file join-token could not be renewed: {}", error.line());
    }
    let peer = dir.contact().cluster.first().cloned().unwrap_or_default();
    let local = dir.config.cluster.listen.ip().is_loopback();
    tracing::info!(
        "another node joins with: dynamo-node join {peer} --token-file TOKEN \
         (TOKEN is a copy of {}{})",
        dir.config.node.data_dir.join("join-token").display(),
        if local { "; for other machines, start this node with --listen ADDRESS:PORT" } else { "" }
    );
}
