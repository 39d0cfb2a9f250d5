//! Changes of access at random issuers, and a stolen issuer that runs only the tables and never stops.

use crate::host::{cert, issuer, keypair};
use crate::mail::Mail;
use crate::world::World;
use protocol::access::{ApiKey, Role, Secrets, Token};
use protocol::id::{Incarnation, NodeId, TenantId};
use protocol::machine::Machine;
use protocol::sign::Keypair;
use protocol::tables::Pulled;
use protocol::tenant::Setting;
use protocol::time::Time;
use protocol::trust::UnixTime;
use protocol::wire::handshake::VERSION;
use tables::{Batch, Command, In, Out, Tables};

/// The number of the stolen member's identity, and the name of its keys.
const THIEF: usize = usize::MAX - 1;
pub(crate) const STOLEN: &str = "stolen";

pub(crate) fn thief() -> NodeId {
    keypair(THIEF).node()
}

/// The tables of a member that holds the cluster's first keys.
pub(crate) fn machine(
    keypair: &Keypair,
    incarnation: Incarnation,
    version: u16,
    stored: Batch,
) -> Tables {
    let (cert, issuer) = (cert(keypair), issuer());
    let seed = cert.is_issuer().then(|| issuer.seed());
    let secrets = Secrets { key: issuer.node(), swarm_key: [0; 32], seed };
    Tables::new(
        tables::Config { keypair: keypair.clone(), incarnation, version, cert, secrets },
        stored,
    )
}

/// Runs a machine whose disk works at once.
fn drive(machine: &mut Tables, now: Time, input: In) {
    let mut next = Some(input);
    while let Some(input) = next.take() {
        let mut out = Vec::new();
        machine.handle(now, input, &mut out);
        next = out.iter().any(|it| matches!(it, Out::Store(_))).then_some(In::Stored(Ok(0)));
    }
}

impl World {
    /// The tables of a running host of this release.
    pub(crate) fn access_tables(&self, h: usize) -> Option<&Tables> {
        let host = self.hosts.get(h).filter(|host| host.version == VERSION)?;
        Some(&host.live.as_ref()?.tables.as_ref()?.machine)
    }

    fn draw_command(&mut self, h: usize, name: &str) -> Option<Command> {
        let (kind, number) = (self.fates.of("orders").below(10), self.fates.of("orders").any());
        let bytes = *blake3::hash(&number.to_le_bytes()).as_bytes();
        let access = self.access_tables(h)?.access();
        let token = Token {
            serial: number,
            key: access.key()?,
            expires: UnixTime(u64::MAX),
            uses: 1,
            issuer: true,
        };
        let pick = |count: usize| (number as usize).checked_rem(count);
        Some(match kind {
            0..=2 => {
                let role = Role::Use(TenantId::local(), Vec::new());
                Command::Key(ApiKey { digest: bytes, name: name.into(), role, expires: None })
            }
            3 => Command::Token(token),
            4 => Command::Tenant(
                TenantId::local(),
                vec![(Setting::Priority, Some((number % 9) as i64))],
            ),
            5 => {
                let secrets = Secrets {
                    key: Keypair::from_seed(&bytes).node(),
                    swarm_key: bytes,
                    seed: Some(bytes),
                };
                let members = self.hosts.iter().map(|host| (host.id, host.cert.is_issuer()));
                Command::Rotate(secrets, members.chain([(thief(), true)]).collect())
            }
            _ if name == STOLEN => Command::Admit(NodeId(bytes), token, 0),
            6 => Command::Remove(thief()),
            7 => Command::RevokeToken(*access.tokens().keys().nth(pick(access.tokens().len())?)?),
            _ => Command::RevokeKey(
                *access.keyring.keys().keys().nth(pick(access.keyring.keys().len())?)?,
            ),
        })
    }

    pub(crate) fn access_weather(&mut self) {
        let rate = self.scenario.faults.orders_per_minute;
        if self.strikes("orders", rate)
            && let Some(h) = self.victim("orders")
            && let Some(command) = self.draw_command(h, "")
        {
            self.mail(h, Mail::Tables(Box::new(In::Command(0, Box::new(command)))));
        }
        if self.strikes("thief", rate)
            && let Some(h) = self.victim("thief")
        {
            self.thief_visits(h);
        }
    }

    /// The thief takes what a host gives, gives an order, and offers all that it has.
    fn thief_visits(&mut self, h: usize) {
        let new = || machine(&keypair(THIEF), Incarnation::default(), VERSION, Batch::default());
        let (mut stolen, now) = (self.thief.take().unwrap_or_else(new), self.now);
        let (command, host) = (self.draw_command(h, STOLEN), self.hosts.get(h).map(|host| host.id));
        let asks_as = host.filter(|_| self.plant_mistakes_thief()).unwrap_or_else(thief);
        if let Some((tables, host)) = self.access_tables(h).zip(host) {
            // It may have guessed the new issuing key's public part.
            let pull = protocol::tables::Pull { wants: tables.access().key(), ..stolen.pull() };
            let (answer, theirs) = (tables.answer(&asks_as, Some(&pull)), tables.pull());
            self.watch_theft(h, &answer);
            drive(&mut stolen, now, In::Pulled(0, vec![(host, answer)]));
            command
                .into_iter()
                .for_each(|it| drive(&mut stolen, now, In::Command(0, Box::new(it))));
            let offer = vec![(thief(), stolen.answer(&host, Some(&theirs)))];
            self.mail(h, Mail::Tables(Box::new(In::Pulled(0, offer))));
        }
        self.thief = Some(stolen);
    }

    /// Asks all members in reach: at a start, and while secrets are missing.
    pub(crate) fn pull(&mut self, h: usize, starts: bool) {
        let (Some(host), Some(tables)) = (self.hosts.get(h), self.access_tables(h)) else { return };
        let pull = tables.pull();
        if self.scenario.faults.orders_per_minute == 0.0 || !starts && pull.wants.is_none() {
            return;
        }
        let reached =
            self.hosts.iter().enumerate().filter(|(at, _)| *at != h && self.net.is_open(h, *at));
        let members = reached.filter_map(|(at, other)| Some((other.id, self.access_tables(at)?)));
        let members =
            members.chain(self.thief.iter().filter(|_| self.stormy).map(|it| (thief(), it)));
        let answers: Vec<(NodeId, Pulled)> =
            members.map(|(id, it)| (id, it.answer(&host.id, Some(&pull)))).collect();
        self.mail(h, Mail::Tables(Box::new(In::Pulled(0, answers))));
    }
}
