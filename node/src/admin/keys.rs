//! `/admin/v1/keys` and `tenants`: who may call the API, and how much.

use crate::actors::tables::TablesRef;
use crate::admin::guard::{Answer, Problem};
use crate::admin::members::{change, random, time};
use crate::admin::types::{
    Changed, KeyList, KeyRequest, KeyRole, KeyRow, Named, TenantList, TenantRequest, TenantRow,
};
use crate::clock::Clock;
use crate::requests::entry::Requests;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use common::files::unquote;
use protocol::access::{ApiKey, Digest, Role, key_digest, key_id};
use protocol::id::TenantId;
use protocol::site::check_sites;
use protocol::tenant::{Setting, check_name};
use protocol::trust::UnixTime;
use std::collections::BTreeMap;
use std::sync::Arc;
use tables::Command;

const NAME_MAX: usize = 256;
const EXPIRES_MAX_S: u64 = 100 * 365 * 86_400;

type Parts = State<Arc<Requests>>;

pub(crate) fn routes(requests: Arc<Requests>) -> Router {
    Router::new()
        .route("/admin/v1/keys", get(list).post(add))
        .route("/admin/v1/keys/revoke", post(revoke))
        .route("/admin/v1/tenants", get(tenants).post(set))
        .with_state(requests)
}

/// The digests of the cluster's keys whose id is that of `digest`.
async fn with_same_id(tables: &TablesRef, digest: Digest) -> Result<Vec<Digest>, Problem> {
    let [mut first, mut last] = [digest; 2];
    first[4..].fill(0);
    last[4..].fill(0xff);
    Ok(tables
        .read(move |it| it.access().keyring.keys().range(first..=last).map(|(it, _)| *it).collect())
        .await?)
}

fn role(wanted: &KeyRequest) -> Result<Role, Problem> {
    let is_text = |text: &String| text.len() <= NAME_MAX && !text.contains(char::is_control);
    if !is_text(&wanted.name) || !wanted.models.iter().all(|it| is_text(it) && !it.is_empty()) {
        return Err(format!("a name has at most {NAME_MAX} bytes and no control character, and a model's is not empty").into());
    }
    if wanted.expires_s.is_some_and(|it| !(1..=EXPIRES_MAX_S).contains(&it)) {
        return Err("a key expires after one second to a hundred years".into());
    }
    Ok(match (wanted.role, &wanted.tenant) {
        (KeyRole::Use, Some(name)) => {
            check_name(name).map(|()| Role::Use(TenantId(name.clone()), wanted.models.clone()))?
        }
        (KeyRole::Use, None) => {
            return Err("name the key's tenant, or give it the role metrics or admin".into());
        }
        (_, tenant) if tenant.is_some() || !wanted.models.is_empty() => {
            return Err("a key of the role metrics or admin is for the whole cluster; name no tenant and no model".into());
        }
        (KeyRole::Metrics, _) => Role::Metrics,
        (KeyRole::Admin, _) => Role::Admin,
    })
}

async fn add(State(parts): Parts, Json(wanted): Json<KeyRequest>) -> Answer<Changed> {
    let (role, keys) = (role(&wanted)?, &parts.tenants.keys);
    let closes = matches!(role, Role::Use(..)) && !keys.are_required();
    let mut warnings: Vec<String> =
        closes.then(|| "from now on all nodes need a key".into()).into_iter().collect();
    if let Role::Use(tenant, _) = &role
        && !closes
        && keys.lacks(tenant)
    {
        warnings
            .push(format!("the tenant {} is new and has no quotas; check its spelling", tenant.0));
    }
    let served = parts.local.catalog.models();
    let is_served =
        |name: &&String| served.iter().any(|it| it.name == **name || it.aliases.contains(name));
    let unserved = wanted.models.iter().filter(|name| !is_served(name));
    warnings.extend(
        unserved.map(|name| format!("no node serves the model {name:?} now; check its spelling")),
    );
    let key = loop {
        let key = format!("dnk-{}", blake3::Hash::from_bytes(random()?).to_hex());
        if with_same_id(&parts.tables, key_digest(&key)).await?.is_empty() {
            break key;
        }
    };
    let (digest, expires) =
        (key_digest(&key), wanted.expires_s.map(|it| UnixTime(Clock::unix().0 + it)));
    let command = Command::Key(ApiKey { digest, name: wanted.name, role, expires });
    let Json(mut changed) = change(&parts.tables, command, Some(key_id(&digest))).await?;
    changed.warnings.extend(warnings);
    Ok(Json(Changed { key: Some(key), ..changed }))
}

async fn revoke(State(parts): Parts, Json(Named { id }): Json<Named>) -> Answer<Changed> {
    // The text may be a key, so it is not repeated.
    let unknown = "no key has this id; give the 8 digits from `dynamo-node keys ls`. For a key of another node's key file, ask that node";
    let id = unquote(&id).to_ascii_lowercase();
    let start = blake3::Hash::from_hex(format!("{id:0<64}")).map_err(|_| unknown)?.into();
    let mut digests = match id.len() {
        8 => with_same_id(&parts.tables, start).await?,
        64 => vec![start],
        _ => return Err(unknown.into()),
    };
    let of_file = parts.tenants.keys.of_file().into_keys().find(|it| key_id(it) == id);
    let members = &parts.tables.members;
    if let Some(digest) = of_file.filter(|_| members.issuers().get(&members.id) != Some(&true)) {
        let digest = blake3::Hash::from_bytes(digest);
        let why = format!(
            "this member is no issuer; run `dynamo-node keys revoke {digest}` on one, which needs no copy of the key file"
        );
        return Err(Problem(StatusCode::CONFLICT, why));
    }
    digests.extend(of_file.filter(|it| !digests.contains(it)));
    let id = key_id(&start);
    let last = digests.pop().ok_or(unknown)?;
    for digest in digests {
        parts.tables.command(Command::RevokeKey(digest)).await?;
    }
    change(&parts.tables, Command::RevokeKey(last), Some(id)).await
}

fn row(key: &ApiKey, source: &str, is_revoked: bool) -> KeyRow {
    let is_expired = key.expires.is_some_and(|it| it < Clock::unix());
    let (tenant, models) = match &key.role {
        Role::Use(tenant, models) => (Some(tenant.0.clone()), models.clone()),
        _ => Default::default(),
    };
    KeyRow {
        id: key_id(&key.digest),
        state: if is_revoked {
            "revoked"
        } else if is_expired {
            "expired"
        } else {
            "valid"
        }
        .into(),
        role: key.role.name().into(),
        tenant,
        name: key.name.clone(),
        expires: key.expires.map(time),
        models,
        source: source.into(),
    }
}

async fn list(State(parts): Parts) -> Answer<KeyList> {
    let of_file = parts.tenants.keys.of_file().into_iter().map(|(digest, tenant)| ApiKey {
        digest,
        name: String::new(),
        role: Role::Use(tenant, Vec::new()),
        expires: None,
    });
    let keys = parts.tables.read(|tables| {
        let keyring = &tables.access().keyring;
        let row = |key: &ApiKey, source| row(key, source, keyring.revoked().contains(&key.digest));
        let of_file = of_file.filter(|key| !keyring.keys().contains_key(&key.digest));
        let of_file = of_file.map(|key| row(&key, "file"));
        keyring.keys().values().map(|key| row(key, "cluster")).chain(of_file).collect::<Vec<_>>()
    });
    let mut keys = keys.await?;
    keys.sort_by(|a, b| (&a.tenant, &a.name).cmp(&(&b.tenant, &b.name)));
    Ok(Json(KeyList { keys }))
}

async fn set(
    State(parts): Parts,
    Json(TenantRequest { name, sites, settings }): Json<TenantRequest>,
) -> Answer<Changed> {
    let setting = |(name, value): (String, Option<i64>)| {
        let found = Setting::ALL.iter().find(|it| it.1 == name).map(|it| (it.0, value));
        found.ok_or_else(|| {
            format!(
                "unknown setting {name:?}; there are {}",
                Setting::ALL.map(|it| it.1).join(", ")
            )
        })
    };
    check_name(&name)?;
    check_sites(sites.as_deref().unwrap_or_default())?;
    if settings.is_empty() && sites.is_none() {
        return Err("no setting is given; `dynamo-node tenants set --help` lists them".into());
    }
    let settings: Vec<_> = settings.into_iter().map(setting).collect::<Result<_, _>>()?;
    let tenant = TenantId(name.clone());
    let is_new = parts.tenants.keys.lacks(&tenant);
    let is_empty = |site: &&String| {
        parts.local.members.views.read().values().all(|view| view.contact.site != **site)
    };
    let empty = sites.iter().flatten().filter(is_empty);
    let empty: Vec<_> =
        empty.map(|site| format!("no member is in the site {site:?}; check the name")).collect();
    let command = match sites {
        None => Command::Tenant(tenant, settings),
        Some(sites) => {
            if !settings.is_empty() {
                parts.tables.command(Command::Tenant(tenant.clone(), settings)).await?;
            }
            Command::Sites(tenant, sites)
        }
    };
    let Json(mut changed) = change(&parts.tables, command, Some(name.clone())).await?;
    changed.warnings.extend(empty);
    changed.warnings.extend(is_new.then(|| {
        format!("this tenant is new; give it a key with `dynamo-node keys add --tenant {name}`")
    }));
    Ok(Json(changed))
}

async fn tenants(State(parts): Parts) -> Json<TenantList> {
    let of_file =
        parts.tenants.keys.of_file().into_values().map(|tenant| (tenant, BTreeMap::new()));
    let all: BTreeMap<_, _> = of_file.chain(parts.tenants.settings.borrow().clone()).collect();
    let bindings = parts.local.context.bindings.load();
    let rows = all.into_iter().map(|(tenant, settings)| TenantRow {
        sites: bindings.sites(&tenant).to_vec(),
        name: tenant.0,
        settings: settings.into_iter().map(|(it, value)| (it.name().into(), value)).collect(),
    });
    Json(TenantList { tenants: rows.collect() })
}
