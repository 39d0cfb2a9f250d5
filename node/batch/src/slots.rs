//! The state of each slot of the engine's pool.

#[cfg(test)]
mod tests;

use crate::Stats;
use protocol::block::{Generation, SlotRef};
use protocol::op::LeaseId;

/// What a slot holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Content {
    Empty,
    /// A block that this lease's sequence is filling.
    Begun(LeaseId),
    Whole,
}

#[derive(Clone, Copy)]
struct Slot {
    generation: Generation,
    content: Content,
    /// How many blocks were begun or copied here.
    version: u32,
    /// Running sequences whose lease holds it.
    users: u32,
}

/// All slots. Like memory it lets everybody write; it counts who should not have.
pub(crate) struct Slots {
    slots: Vec<Slot>,
    /// Slots with users.
    active: u32,
}

impl Slots {
    pub(crate) fn new(slots: u32) -> Self {
        let empty =
            Slot { generation: Generation(0), content: Content::Empty, version: 0, users: 0 };
        Self { slots: vec![empty; slots as usize], active: 0 }
    }

    fn get(&self, slot: SlotRef) -> Option<&Slot> {
        self.slots.get(slot.slot.0 as usize)
    }

    fn get_mut(&mut self, slot: SlotRef) -> Option<&mut Slot> {
        self.slots.get_mut(slot.slot.0 as usize)
    }

    pub(crate) fn contains(&self, slot: SlotRef) -> bool {
        self.get(slot).is_some()
    }

    /// For a slot with a whole block, a number that changes when another block is written there.
    pub(crate) fn version(&self, slot: SlotRef) -> Option<u32> {
        self.get(slot).filter(|place| place.content == Content::Whole).map(|place| place.version)
    }

    /// A sequence begins to fill a slot, or goes on.
    pub(crate) fn begin(&mut self, slot: SlotRef, lease: LeaseId, stats: &mut Stats) {
        if self.get(slot).is_some_and(|place| place.content != Content::Begun(lease)) {
            self.write(slot, Content::Begun(lease), stats);
        }
    }

    /// A sequence has filled a slot.
    pub(crate) fn seal(&mut self, slot: SlotRef, lease: LeaseId, stats: &mut Stats) {
        let Some(place) = self.get_mut(slot) else { return };
        stats.overwritten += u64::from(place.content != Content::Begun(lease));
        place.content = Content::Whole;
    }

    /// A block is copied in.
    pub(crate) fn import(&mut self, slot: SlotRef, stats: &mut Stats) {
        self.write(slot, Content::Whole, stats);
    }

    fn write(&mut self, slot: SlotRef, content: Content, stats: &mut Stats) {
        let Some(place) = self.get_mut(slot) else { return };
        let shared = place.generation == slot.generation && place.content != Content::Empty;
        stats.violations += u64::from(shared || slot.generation < place.generation);
        place.generation = place.generation.max(slot.generation);
        place.version = place.version.wrapping_add(1);
        place.content = content;
    }

    /// A running sequence holds these.
    pub(crate) fn hold(&mut self, slots: &[SlotRef]) {
        for slot in slots {
            if let Some(place) = self.get_mut(*slot) {
                place.users += 1;
                self.active += u32::from(self.get(*slot).is_some_and(|place| place.users == 1));
            }
        }
    }

    /// A running sequence holds these no more.
    pub(crate) fn let_go(&mut self, slots: &[SlotRef]) {
        for slot in slots {
            if let Some(place) = self.get_mut(*slot)
                && place.users > 0
            {
                place.users -= 1;
                self.active -= u32::from(self.get(*slot).is_some_and(|place| place.users == 0));
            }
        }
    }

    /// Slots that running sequences hold.
    pub(crate) fn active(&self) -> u32 {
        self.active
    }

    pub(crate) fn len(&self) -> u32 {
        u32::try_from(self.slots.len()).unwrap_or(u32::MAX)
    }

    /// The memory is lost; generations stay known, as those of the leases that come are newer.
    pub(crate) fn clear(&mut self) {
        for slot in &mut self.slots {
            slot.content = Content::Empty;
            slot.users = 0;
        }
        self.active = 0;
    }
}
