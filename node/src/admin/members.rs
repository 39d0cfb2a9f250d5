//! `/admin/v1/nodes`, `token`, `tokens` and `rotate`: who belongs to the cluster, and who may join.

use crate::actors::tables::TablesRef;
use crate::admin::guard::Answer;
use crate::admin::status::state_name;
use crate::admin::types::{
    Changed, Named, NodeList, NodeRow, Pending, Token, TokenList, TokenRequest, TokenRow,
};
use crate::clock::Clock;
use crate::cluster::tokens;
use axum::extract::State;
use axum::routing::{get, post};
use axum::{Json, Router};
use common::files::unquote;
use protocol::access::Secrets;
use protocol::event::MemberState;
use protocol::id::NodeId;
use protocol::sign::Keypair;
use protocol::trust::UnixTime;
use protocol::wire::handshake::VERSION_6;
use tables::{Command, Refusal};

pub(crate) fn routes(tables: TablesRef) -> Router {
    Router::new()
        .route("/admin/v1/nodes", get(nodes))
        .route("/admin/v1/nodes/remove", post(remove))
        .route("/admin/v1/token", post(token))
        .route("/admin/v1/tokens", get(list_tokens))
        .route("/admin/v1/tokens/revoke", post(revoke))
        .route("/admin/v1/rotate", post(rotate))
        .with_state(tables)
}

/// Carries out a command here, and tells which members have it in force.
pub(super) async fn change(
    tables: &TablesRef,
    command: Command,
    id: Option<String>,
) -> Answer<Changed> {
    tables.command(command).await?;
    let mut answers = tables.share_with_all().await;
    for (node, answer) in &mut answers {
        if tables.members.view_of(node, |it| it.version).flatten().is_some_and(|it| it <= VERSION_6)
        {
            *answer =
                Err("it runs an older release, which does not enforce this; upgrade it".into());
        }
    }
    let confirmed = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(node, _)| node);
    Ok(Json(Changed {
        id,
        key: None,
        confirmed: [&tables.members.id]
            .into_iter()
            .chain(confirmed)
            .map(NodeId::to_string)
            .collect(),
        pending: Pending::of(&answers),
        warnings: tables.members.access.borrow().warnings.clone(),
    }))
}

pub(super) fn random() -> Result<[u8; 32], Refusal> {
    common::entropy().map_err(|error| Refusal::Other(error.line()))
}

pub(super) fn time(time: UnixTime) -> String {
    audit::time(time.0.saturating_mul(1000))
}

async fn nodes(State(tables): State<TablesRef>) -> Json<NodeList> {
    let members = &tables.members;
    let member = |(node, issuer): (NodeId, bool)| {
        let known = members.roster.get(&node);
        let is_expired = known.as_ref().is_some_and(|it| it.cert.expires < Clock::unix());
        let state = match members.state_of(&node) {
            _ if is_expired => "expired",
            // It is still a member.
            Some(MemberState::Left) => "stopped",
            state => state.map_or("dead", state_name),
        };
        let address = known.and_then(|it| it.contact.cluster.first().cloned());
        NodeRow { id: node.to_string(), state: state.into(), issuer, address }
    };
    let mut nodes: Vec<_> = members.issuers().into_iter().map(member).collect();
    let access = members.access.borrow();
    nodes.extend(access.trust.gone.iter().map(|node| {
        let state = if access.left.contains(node) { "left" } else { "removed" };
        NodeRow { id: node.to_string(), state: state.into(), ..NodeRow::default() }
    }));
    Json(NodeList { nodes })
}

async fn remove(
    State(tables): State<TablesRef>,
    Json(Named { id }): Json<Named>,
) -> Answer<Changed> {
    let id = unquote(&id).trim_end_matches('*').to_ascii_lowercase();
    let mut known = tables.members.access.borrow().trust.gone.clone();
    known.extend(tables.members.all());
    known.retain(|node| id.len() >= 8 && node.to_string().starts_with(&id));
    let node = match (known.first(), known.len()) {
        (Some(node), 1) => *node,
        (Some(_), _) => return Err("several members begin so; give all 64 digits".into()),
        _ => {
            return Err(format!(
                "no member has the id {id:?}; give 8 or more digits from `dynamo-node nodes ls`"
            )
            .into());
        }
    };
    change(&tables, Command::Remove(node), Some(node.to_string())).await
}

async fn token(State(tables): State<TablesRef>, Json(wanted): Json<TokenRequest>) -> Answer<Token> {
    let token = tokens::issue(&tables, wanted.hours, wanted.uses, wanted.issuer).await?;
    Ok(Json(Token {
        token: token.to_text().to_string(),
        serial: format!("{:016x}", token.fields.serial),
    }))
}

async fn list_tokens(State(tables): State<TablesRef>) -> Answer<TokenList> {
    let list = tables.read(|tables| {
        let rows = tables.access().tokens().values().map(|(token, admitted)| {
            let state = match () {
                () if tables.access().is_revoked(token) => "revoked",
                () if token.expires < Clock::unix() => "expired",
                () if admitted.len() >= token.uses as usize => "used up",
                () => "valid",
            };
            TokenRow {
                serial: format!("{:016x}", token.serial),
                state: state.into(),
                expires: time(token.expires),
                uses: token.uses,
                issuer: token.issuer,
                admitted: admitted.iter().map(NodeId::to_string).collect(),
            }
        });
        TokenList { tokens: rows.collect() }
    });
    Ok(Json(list.await?))
}

async fn revoke(
    State(tables): State<TablesRef>,
    Json(Named { id }): Json<Named>,
) -> Answer<Changed> {
    // The text may be a whole token, so it is not repeated.
    let unknown = "no token has this serial; `dynamo-node token ls` lists them, and `dynamo-node rotate` ends all, also \
                   those of an older release";
    let serial = u64::from_str_radix(unquote(&id), 16).map_err(|_| unknown)?;
    let admitted =
        tables.read(move |it| it.access().tokens().get(&serial).map(|(_, nodes)| nodes.clone()));
    let admitted = admitted.await?.ok_or(unknown)?;
    let Json(mut changed) =
        change(&tables, Command::RevokeToken(serial), Some(format!("{serial:016x}"))).await?;
    let admitted: Vec<_> =
        admitted.iter().filter(|it| tables.members.allows(it)).map(NodeId::short).collect();
    if !admitted.is_empty() {
        let nodes = admitted.join(", ");
        changed.warnings.push(format!(
            "the nodes that it has admitted stay members until `dynamo-node nodes remove`: {nodes}"
        ));
    }
    Ok(Json(changed))
}

async fn rotate(State(tables): State<TablesRef>) -> Answer<Changed> {
    let seed = random()?;
    let secrets =
        Secrets { key: Keypair::from_seed(&seed).node(), swarm_key: random()?, seed: Some(seed) };
    change(&tables, Command::Rotate(secrets, tables.members.issuers()), None).await
}
