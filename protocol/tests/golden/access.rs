//! Orders, pulls and reports of tenants.

use crate::cases::{Case, numbered, value};
use crate::values::{bob, cert, issuing};
use protocol::access::{ApiKey, Order, Role, Rotation, Secrets, Token};
use protocol::id::{Incarnation, TenantId};
use protocol::tables::{Entry, Pull, Pulled};
use protocol::tenant::{Report, Setting, Used};
use protocol::time::Span;
use protocol::trust::UnixTime;

pub(crate) fn report() -> Report {
    let used =
        Used { tenant: TenantId("a".into()), running: 1, recent: vec![(Span::secs(2), [3, 4, 5])] };
    Report {
        incarnation: Incarnation { counter: 6, nonce: 7 },
        key_file: Some(8),
        used: vec![used],
    }
}

pub(crate) fn cases(entry: Entry) -> Vec<Case> {
    let (key, tenant) = (issuing().node(), TenantId("a".into()));
    let token = Token { serial: 1, key, expires: UnixTime(2), uses: 3, issuer: true };
    let secrets = Secrets { key, swarm_key: [4; 32], seed: Some([5; 32]) };
    let members = [(bob(), true)].into();
    let rotation =
        Rotation { generation: 6, key, swarm: secrets.swarm_hash(), members, removed_issuers: 7 };
    let role = Role::Use(tenant.clone(), vec!["m".into()]);
    let api_key = ApiKey {
        digest: [8; 32],
        name: "n".into(),
        role: role.clone(),
        expires: Some(UnixTime(9)),
    };
    let settings =
        (0..).zip(Setting::ALL).map(|(value, (setting, ..))| (setting, Some(value))).collect();
    let orders = vec![
        ("issuer", Order::Issuer(key, cert(bob()))),
        ("leave", Order::Leave),
        ("admit", Order::Admit(bob(), token)),
        ("remove", Order::Remove(bob(), vec![entry.chained_hash(&[0; 32])])),
        ("rotate", Order::Rotate(rotation)),
        ("token", Order::Token(token)),
        ("revoke-token", Order::RevokeToken(1)),
        ("key", Order::Key(api_key)),
        ("revoke-key", Order::RevokeKey([8; 32])),
        ("tenant", Order::Tenant(tenant.clone(), 10, settings)),
        ("sites", Order::Sites(tenant, 11, vec!["eu".into()])),
    ];
    let mut cases =
        vec![value("table-pull", Pull { heads: [(entry.author, 2)].into(), wants: Some(key) })];
    let news =
        Pulled::News { entries: vec![entry.clone()], removed: vec![bob()], secrets: Some(secrets) };
    cases.extend(numbered(
        "table-pulled",
        vec![("news", news), ("removed", Pulled::Removed(vec![entry]))],
    ));
    cases.extend(numbered(
        "access-role",
        vec![("use", role), ("metrics", Role::Metrics), ("admin", Role::Admin)],
    ));
    cases.extend(numbered("access-order", orders));
    cases
}
