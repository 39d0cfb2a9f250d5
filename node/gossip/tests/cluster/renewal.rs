//! Certificates over weeks.

use crate::world::World;
use gossip::{In, Out};
use protocol::event::MemberState;
use protocol::sign::Keypair;
use protocol::time::Span;
use protocol::trust::UnixTime;

#[test]
fn an_issuer_renews_living_members_at_half_life_and_lets_dead_ones_expire() {
    let mut world = World::new(1);
    world.tune = |config| config.issuing = Some(Keypair::from_seed(&[200; 32]));
    let issuer = world.add();
    world.tune = |_| {};
    let [living, dead] = [world.join(issuer), world.join(issuer)];
    world.run_until(Span::secs(5), World::all_alive);
    world.kill(dead, true);
    world.run_until(Span::secs(10), |world| world.sees(issuer, dead, MemberState::Dead));
    for hour in 1..=15 * 24 {
        for n in [issuer, living] {
            world.input(n, In::WallClock(UnixTime(hour * 3600)));
        }
        world.run(Span::millis(100));
    }
    for (n, other) in [(issuer, living), (living, issuer)] {
        let said = || world.nodes[n].said.iter().map(|(_, out)| out);
        let hours = said().filter_map(|out| match out {
            Out::Renewed(cert) => Some(cert.issued.0 / 3600),
            _ => None,
        });
        assert_eq!(Vec::from_iter(hours), [84, 168, 252, 336]);
        let expired = said().filter(|out| matches!(out, Out::Disallow(_)));
        assert_eq!(Vec::from_iter(expired), [&Out::Disallow(world.nodes[dead].id)]);
        assert!(world.sees(n, other, MemberState::Alive));
    }
}
