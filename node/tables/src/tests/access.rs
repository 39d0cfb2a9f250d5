use super::*;
use crate::{Access, Command};
use protocol::access::{ApiKey, Order, Role, Token};
use protocol::tenant::Setting;

fn id(at: usize) -> NodeId {
    keypair(at).node()
}

fn key(number: u8) -> ApiKey {
    ApiKey { digest: [number; 32], name: String::new(), role: Role::Admin, expires: None }
}

fn token(serial: u64, key: NodeId) -> Token {
    Token { serial, key, expires: UnixTime(0), uses: 1, issuer: true }
}

impl Cluster {
    fn wait_for(&mut self, at: usize, input: impl FnOnce(u64) -> In) -> Result<u64, Refusal> {
        self.give(at, input(0));
        self.done.remove(&0).unwrap()
    }

    fn command(&mut self, at: usize, command: Command) -> Result<(), Refusal> {
        self.wait_for(at, |call| In::Command(call, Box::new(command))).map(drop)
    }

    /// Nodes 0 to 3 are the members.
    fn rotate(&mut self, at: usize, seed: u8) -> NodeId {
        let key = Keypair::from_seed(&[seed; 32]).node();
        let secrets = Secrets { key, swarm_key: [seed; 32], seed: Some([seed; 32]) };
        self.command(at, Command::Rotate(secrets, (0..4).map(|at| (id(at), at != 3)).collect()))
            .unwrap();
        key
    }

    /// Pulls until there is no more news.
    fn pull(&mut self, at: usize, from: &[usize]) {
        loop {
            let pull = self.nodes[at].tables.pull();
            let answers = from
                .iter()
                .map(|it| (id(*it), self.nodes[*it].tables.answer(&id(at), Some(&pull))));
            let answers = answers.collect();
            if self.wait_for(at, |call| In::Pulled(call, answers)) == Ok(0) {
                return;
            }
        }
    }

    fn isolate(&mut self, side: &[usize]) {
        let others = (0..self.nodes.len()).filter(|it| !side.contains(it));
        self.cut.extend(others.flat_map(|a| side.iter().map(move |b| (a.min(*b), a.max(*b)))));
    }

    fn heal(&mut self) {
        self.cut.clear();
        self.wait(3);
    }

    fn access(&self, at: usize) -> &Access {
        self.nodes[at].tables.access()
    }

    fn keys(&self, at: usize) -> Vec<u8> {
        let keyring = &self.access(at).keyring;
        keyring
            .keys()
            .keys()
            .filter(|it| !keyring.revoked().contains(*it))
            .map(|it| it[0])
            .collect()
    }
}

#[test]
fn only_issuers_give_orders_and_not_beside_an_older_release() {
    let mut cluster = Cluster::new(&[7, 7, 6, 7]);
    assert_eq!(cluster.command(0, Command::Key(key(1))), Err(Refusal::OlderMember(id(2))));
    assert_eq!(cluster.command(0, Command::Remove(id(2))), Ok(()));
    cluster.start(2, 7, Batch::default());
    assert_eq!(cluster.command(0, Command::Remove(id(0))), Err(Refusal::Itself));
    assert_eq!(cluster.command(3, Command::Key(key(1))), Err(Refusal::NotIssuer));

    let cert = config(3, Incarnation::default(), 7).cert;
    let labelled = MemberCert { labels: vec![LABEL_ISSUER.into()], ..cert.clone() };
    let proofs = [cert, labelled, config(1, Incarnation::default(), 7).cert];
    let orders = proofs.map(|cert| Order::Issuer(first_key().node(), cert)).into_iter();
    let orders = orders.chain([
        Order::Key(key(2)),
        Order::Remove(id(1), Vec::new()),
        Order::RevokeKey([1; 32]),
    ]);
    let sign = |(number, order)| {
        let body = protocol::wire::encode(&Change::Access(order)).unwrap();
        Entry::sign(&keypair(3), Incarnation::default(), number, body)
    };
    cluster.command(0, Command::Key(key(1))).unwrap();
    cluster.offer((1..).zip(orders).map(sign).collect());
    assert_eq!((cluster.keys(0), cluster.access(0).trust().allows(&id(1))), (vec![1], true));
}

#[test]
fn what_a_thief_granted_after_its_removal_is_taken_back_and_its_earlier_keys_stay() {
    let mut cluster = Cluster::new(&[7, 7, 7, 7]);
    cluster.command(2, Command::Key(key(1))).unwrap();
    cluster.isolate(&[2, 3]);
    cluster.command(0, Command::Remove(id(2))).unwrap();
    assert!(cluster.access(0).needs_rotation());
    let new = cluster.rotate(0, 50);
    cluster.command(2, Command::Key(key(2))).unwrap();
    cluster.command(2, Command::Admit(id(8), token(1, first_key().node()), 0)).unwrap();
    cluster.rotate(2, 51);
    cluster.rotate(2, 52);
    assert_eq!(cluster.keys(3), [1, 2]);
    cluster.heal();
    for at in [0, 1, 3] {
        cluster.pull(at, &[0]);
        cluster.start(at, 7, cluster.nodes[at].disk.clone());
        let (access, secrets) = (cluster.access(at), cluster.nodes[at].tables.secrets());
        assert_eq!(
            (cluster.keys(at), access.key(), access.needs_rotation()),
            (vec![1], Some(new), false)
        );
        assert_eq!((secrets.swarm_key, secrets.seed.is_some()), ([50; 32], at != 3));
        assert_eq!(access.trust().members, Some([0, 1, 3].map(id).into()));
    }
    cluster.pull(2, &[0]);
    assert_eq!(
        (cluster.nodes[2].tables.secrets().swarm_key, cluster.removed),
        ([52; 32], [2].into())
    );
}

#[test]
fn a_thief_cannot_rewrite_what_it_had_granted() {
    let mut cluster = Cluster::new(&[7, 7, 7, 7]);
    cluster.isolate(&[3]);
    cluster.command(2, Command::Key(key(1))).unwrap();
    cluster.command(0, Command::Remove(id(2))).unwrap();
    cluster.cut.extend([(0, 2), (1, 2)]);
    cluster.nodes[2].tables =
        Tables::new(config(2, cluster.nodes[2].member.incarnation, 7), Batch::default());
    cluster.command(2, Command::Key(key(2))).unwrap();
    cluster.pull(3, &[2]);
    assert_eq!(cluster.keys(3), [2]);
    cluster.pull(3, &[0]);
    assert!(cluster.keys(3).is_empty());
}

#[test]
fn an_issuer_made_with_the_first_key_counts_only_if_a_rotation_lists_it() {
    let mut cluster = Cluster::new(&[7, 7, 7, 7, 7]);
    cluster.isolate(&[3, 4]);
    cluster.rotate(0, 50);
    cluster.command(4, Command::Key(key(1))).unwrap();
    assert_eq!(cluster.keys(3), [1]);
    cluster.heal();
    assert!(
        (0..4).all(|at| cluster.keys(at).is_empty() && !cluster.access(at).trust().allows(&id(4)))
    );
}

#[test]
fn a_returning_node_sides_with_the_majority_against_a_thief_that_has_removed_them() {
    let mut cluster = Cluster::new(&[7, 7, 7, 7]);
    cluster.isolate(&[2]);
    cluster.isolate(&[3]);
    cluster.command(0, Command::Remove(id(2))).unwrap();
    [0, 1, 3].into_iter().for_each(|at| cluster.command(2, Command::Remove(id(at))).unwrap());
    cluster.pull(3, &[2, 0, 1]);
    assert_eq!(
        (cluster.access(3).trust().gone, cluster.removed.contains(&3)),
        ([id(2)].into(), false)
    );
}

#[test]
fn rotations_across_a_partition_end_with_one_key_and_all_members() {
    let mut cluster = Cluster::new(&[7, 7, 7, 7]);
    cluster.isolate(&[2, 3]);
    let keys = [cluster.rotate(0, 50), cluster.rotate(2, 51)];
    for (at, key) in [(0, keys[0]), (2, keys[1])] {
        cluster.command(at, Command::Admit(id(10 + at), token(at as u64, key), 0)).unwrap();
    }
    cluster.heal();
    for at in 0..4 {
        cluster.pull(at, &[0, 2]);
        assert_eq!(Some(cluster.nodes[at].tables.secrets().key), keys.into_iter().max());
        assert_eq!(cluster.access(at).trust().members, Some([0, 1, 2, 3, 10, 12].map(id).into()));
    }
}

#[test]
fn what_a_dead_issuer_withdrew_unknown_to_its_remover_stays_withdrawn() {
    let mut cluster = Cluster::new(&[7, 7, 7, 7]);
    let old = token(1, first_key().node());
    cluster.command(0, Command::Key(key(1))).unwrap();
    cluster.isolate(&[1, 2]);
    cluster.command(2, Command::RevokeKey([1; 32])).unwrap();
    cluster.command(2, Command::Remove(id(8))).unwrap();
    cluster.rotate(2, 50);
    cluster.wait(1);
    cluster.command(0, Command::Remove(id(2))).unwrap();
    cluster.heal();
    assert!(
        [0, 1, 3]
            .into_iter()
            .all(|at| cluster.keys(at).is_empty() && cluster.access(at).needs_rotation())
    );
    assert!(cluster.access(1).is_revoked(&old) && !cluster.access(1).trust().allows(&id(8)));
    assert_eq!(cluster.access(0).late_removals().collect::<Vec<_>>(), [(&id(8), &id(2))]);
}

#[test]
fn uses_of_a_token_count_on_all_nodes() {
    let (mut cluster, token) = (Cluster::new(&[7, 7]), token(1, first_key().node()));
    assert_eq!(cluster.command(0, Command::Admit(id(8), token, 1)), Err(Refusal::UsedUp));
    assert_eq!(cluster.command(0, Command::Admit(id(8), token, 0)), Ok(()));
    assert_eq!(cluster.command(1, Command::Admit(id(9), token, 0)), Err(Refusal::UsedUp));
    assert_eq!(cluster.command(1, Command::Admit(id(8), token, 0)), Ok(()));
}

#[test]
fn each_setting_of_a_tenant_has_its_own_last_writer() {
    use Setting::{Concurrency, Priority, Share};
    let mut cluster = Cluster::new(&[7, 7]);
    let set =
        |name: &str, settings: &[_]| Command::Tenant(TenantId(name.into()), settings.to_vec());
    cluster.command(0, set("a", &[(Priority, Some(1)), (Share, Some(60))])).unwrap();
    assert!(cluster.command(1, set("b", &[(Share, Some(31))])).is_err());
    assert!(cluster.command(1, set("b", &[(Concurrency, Some(0))])).is_err());
    cluster.isolate(&[1]);
    cluster.command(0, set("a", &[(Concurrency, Some(2))])).unwrap();
    cluster.command(1, set("a", &[(Priority, None)])).unwrap();
    cluster.heal();
    for at in 0..2 {
        let settings: Vec<_> = cluster.access(at).keyring.tenants().map(|(_, it)| it).collect();
        assert_eq!(settings, [[(Share, 60), (Concurrency, 2)].into()]);
    }
}
