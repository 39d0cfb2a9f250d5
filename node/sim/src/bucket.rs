//! Object storage that all hosts share. It never fails or expires anything, and no sweep runs: readers alone must
//! keep purged objects out.

use crate::mail::Mail;
use crate::world::World;
use kvstore::{In, Search, Upload};
use protocol::block::BlockKey;
use protocol::disk::DiskBlock;
use protocol::op::{FetchOp, Fetched};
use protocol::time::{Span, Time};
use protocol::wire::handshake::VERSION_6;

/// Longest time of a read or a write.
const LATENCY_MAX: Span = Span::millis(40);

#[derive(Clone, Debug)]
pub(crate) struct Object {
    block: DiskBlock,
    bytes: Vec<u8>,
    mark: u128,
    /// For the checker.
    computed: Option<Time>,
}

impl World {
    pub(crate) fn has_bucket(&self, h: usize) -> bool {
        self.scenario.cluster.bucket && self.version(h) >= VERSION_6
    }

    pub(crate) fn mail_bucket(&mut self, h: usize, mail: Mail) {
        let takes = self.fates.of("bucket").span(Span::millis(1), LATENCY_MAX);
        self.plan_for(h, self.now + takes, crate::mail::Event::Mail(mail));
    }

    pub(crate) fn put_object(&mut self, h: usize, Upload { op, from, block, tombstones }: Upload) {
        let computed = self.watch.purges.computed(h, &block.key);
        let bytes = self.live(h).and_then(|live| Some(live.dram.reader(from).ok()?.to_vec()));
        if let Some((host, bytes)) = self.hosts.get(h).zip(bytes) {
            let mark = host.tables.purges.mark(&block, tombstones);
            self.objects.insert(block.key, Object { block, bytes, mark, computed });
        }
        self.mail(h, Mail::Store(Box::new(In::Uploaded(op))));
    }

    /// An object, unless it is purged as far as `h` knows.
    fn object(&self, h: usize, key: &BlockKey) -> Option<&Object> {
        let purges = &self.hosts.get(h)?.tables.purges;
        self.objects
            .get(key)
            .filter(|it| self.plant_ignores_marks() || it.mark == purges.mark(&it.block, u64::MAX))
    }

    /// How many of `keys` are usable, from the first on.
    pub(crate) fn search_bucket(&self, h: usize, keys: &[BlockKey]) -> usize {
        let mut search = Search::new(keys);
        while let wanted @ [_, ..] = &search.wanted()[..] {
            search.answer(
                &wanted.iter().map(|key| self.object(h, key).is_some()).collect::<Vec<_>>(),
            );
        }
        search.usable()
    }

    pub(crate) fn get_objects(&mut self, h: usize, fetch: &FetchOp) {
        for (index, (key, slot)) in fetch.blocks.iter().enumerate() {
            let result = match self.object(h, key).cloned() {
                None => Fetched::Absent,
                Some(object) if !object.block.signed.covers(key, &object.bytes) => Fetched::Corrupt,
                Some(Object { block, bytes, computed, .. }) => {
                    let Some(Ok(place)) = self.live(h).map(|live| live.dram.writer(*slot)) else {
                        continue;
                    };
                    place.copy_from_slice(&bytes);
                    self.watch_write(h, *slot);
                    self.watch_arrival(h, fetch.op, *key, computed);
                    self.watch.figures.objects_read += 1;
                    Fetched::Verified(Box::new(block.signed), block.claims)
                }
            };
            self.mail(h, Mail::Store(Box::new(In::Fetched { op: fetch.op, index, result })));
        }
        self.mail(h, Mail::Store(Box::new(In::FetchEnded { op: fetch.op })));
    }
}
