//! A reliable queue pair that moves slots in one direction.

use super::card::{Address, Port};
use super::registration::Region;
use super::verbs::{
    self, AhAttr, Channel, Completion, Opaque, Post, Qp, QpAttr, QpInitAttr, Segment, Work,
    created, state, succeeded,
};
use crate::{Pool, SlotReader, SlotWriter};
use std::collections::VecDeque;
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr::null_mut;
use std::sync::Arc;

/// Packet sequence numbers have 24 bits.
const PACKET_MASK: u32 = 0xff_ffff;
/// A packet is sent again after 4.096 µs times two to this power, which is 268 ms, and at most so many times.
const TIMEOUT: u8 = 16;
const RETRIES: u8 = 6;
/// The code for a pause of 0.64 ms when the receiver has posted no slot.
const NOT_READY_PAUSE: u8 = 12;

/// The other end of a queue.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Its port.
    pub address: Address,
    /// Its [`Queue::number`].
    pub number: u32,
    /// The sequence number of its first packet.
    pub first_packet: u32,
}

/// Owns the slots `S` that the card may touch. Dropping it cancels: afterwards the card touches none of them.
/// Its descriptor becomes readable when [`Self::poll`] may have more to say.
pub struct Queue<S> {
    port: Port,
    channel: *mut Channel,
    completions: Opaque,
    pair: *mut Qp,
    posted: VecDeque<(S, Arc<Region>)>,
}

// SAFETY: libibverbs is thread-safe, and the queue alone has these pointers.
unsafe impl<S: Send> Send for Queue<S> {}
// SAFETY: a shared reference reads only fields that do not change.
unsafe impl<S: Sync> Sync for Queue<S> {}

impl<S> Queue<S> {
    /// A queue for at most `depth` slots at once.
    pub fn new(port: &Port, depth: u16) -> io::Result<Self> {
        let (card, what) = (&port.card, "create a queue pair");
        let (channel, completions, pair) = (null_mut(), null_mut(), null_mut());
        let mut queue =
            Self { port: port.clone(), channel, completions, pair, posted: VecDeque::new() };
        // SAFETY: each result is checked before it is used, and `drop` destroys what has been created.
        unsafe {
            queue.channel = created((card.verbs.ibv_create_comp_channel)(card.context), what)?;
            rustix::io::ioctl_fionbio(&queue, true)?;
            let completions = (card.verbs.ibv_create_cq)(
                card.context,
                depth.into(),
                null_mut(),
                queue.channel,
                0,
            );
            queue.completions = created(completions, what)?;
            let mut wanted = QpInitAttr {
                send_cq: completions,
                recv_cq: completions,
                max_send_wr: depth.into(),
                max_recv_wr: depth.into(),
                max_send_sge: 1,
                max_recv_sge: 1,
                qp_type: verbs::RELIABLE_CONNECTION,
                sq_sig_all: 1,
                ..QpInitAttr::default()
            };
            queue.pair = created((card.verbs.ibv_create_qp)(card.domain, &raw mut wanted), what)?;
        }
        queue.enter(state::INIT, QpAttr { port_num: port.number, ..QpAttr::default() })?;
        Ok(queue)
    }

    /// Its number on its card.
    pub fn number(&self) -> u32 {
        // SAFETY: the pair lives until `drop`.
        unsafe { (*self.pair).qp_num }
    }

    /// Connects it, with the smaller MTU of the two ports. Nothing is sent.
    pub fn connect(&mut self, peer: Peer, first_packet: u32, traffic_class: u8) -> io::Result<()> {
        let (ours, theirs) = (self.port.address, peer.address);
        let ah_attr = AhAttr {
            dgid: theirs.gid,
            sgid_index: self.port.gid_index,
            hop_limit: 64,
            traffic_class,
            dlid: theirs.lid.unwrap_or(0),
            // Within an InfiniBand subnet the local identifier is enough.
            is_global: (ours.lid.is_none()
                || ours.gid.first_chunk::<8>() != theirs.gid.first_chunk())
            .into(),
            port_num: self.port.number,
            ..AhAttr::default()
        };
        let receiving = QpAttr {
            path_mtu: ours.mtu.min(theirs.mtu).max(256).ilog2() - 7,
            rq_psn: peer.first_packet & PACKET_MASK,
            dest_qp_num: peer.number,
            ah_attr,
            min_rnr_timer: NOT_READY_PAUSE,
            ..QpAttr::default()
        };
        self.enter(state::READY_TO_RECEIVE, receiving)?;
        let (sq_psn, retry_cnt, rnr_retry) = (first_packet & PACKET_MASK, RETRIES, RETRIES);
        self.enter(
            state::READY_TO_SEND,
            QpAttr { sq_psn, timeout: TIMEOUT, retry_cnt, rnr_retry, ..QpAttr::default() },
        )
    }

    fn enter(&mut self, (qp_state, mask): (u32, i32), attributes: QpAttr) -> io::Result<()> {
        let mut attributes = QpAttr { qp_state, ..attributes };
        // SAFETY: the pair lives, and the structure is the library's.
        let code =
            unsafe { (self.port.card.verbs.ibv_modify_qp)(self.pair, &raw mut attributes, mask) };
        succeeded(code, "connect a queue pair")
    }

    /// Gives the first `bytes` of a slot to the card. `held` is what keeps others out of the slot.
    fn post(
        &mut self,
        post: Post,
        (pool, slot): (&Pool, u32),
        bytes: usize,
        held: S,
    ) -> io::Result<()> {
        let region = self.port.card.region(pool, slot);
        let region = region.ok_or_else(|| io::Error::other("the slot is not registered"))?;
        let (address, _) = pool.span(&(slot..slot + 1)).ok_or(io::ErrorKind::InvalidInput)?;
        let length = u32::try_from(bytes).ok().filter(|_| bytes <= pool.slot_bytes());
        let length = length.ok_or(io::ErrorKind::InvalidInput)?;
        let mut segment = Segment { addr: address.addr() as u64, length, lkey: region.key };
        let mut work = Work {
            sg_list: &raw mut segment,
            num_sge: 1,
            opcode: verbs::OPCODE_SEND,
            ..Work::default()
        };
        // SAFETY: the library copies the request. The bytes are registered, and `posted` keeps them from
        // everybody else until their completion or the end of the pair.
        succeeded(unsafe { post(self.pair, &raw mut work, &mut null_mut()) }, "post a slot")?;
        self.posted.push_back((held, region));
        Ok(())
    }

    /// The oldest slot if the card is done with it, and the bytes that it has received. After an error the queue
    /// is of no more use.
    pub fn poll(&mut self) -> io::Result<Option<(S, usize)>> {
        let (card, mut done) = (&self.port.card, Completion::default());
        // SAFETY: all objects live until `drop`, the channel does not block, and each event is acknowledged.
        unsafe {
            let context = &*card.context;
            let mut count = (context.poll_cq)(self.completions, 1, &raw mut done);
            if count == 0 {
                while (card.verbs.ibv_get_cq_event)(self.channel, &mut null_mut(), &mut null_mut())
                    == 0
                {
                    (card.verbs.ibv_ack_cq_events)(self.completions, 1);
                }
                succeeded((context.req_notify_cq)(self.completions, 0), "wait for the card")?;
                // A completion just before that request raises no event.
                count = (context.poll_cq)(self.completions, 1, &raw mut done);
            }
            match (count, done.status) {
                (0, _) => Ok(None),
                (1, 0) => {
                    Ok(self.posted.pop_front().map(|(slot, _)| (slot, done.byte_len as usize)))
                }
                (1, status) => Err(io::Error::other(
                    CStr::from_ptr((card.verbs.ibv_wc_status_str)(status)).to_string_lossy(),
                )),
                _ => Err(io::Error::other("cannot poll the card")),
            }
        }
    }
}

impl Queue<SlotWriter> {
    /// Whether the slot is registered with this queue's card.
    pub fn can_receive(&self, slot: &SlotWriter) -> bool {
        self.port.card.region(&slot.pool, slot.slot).is_some()
    }

    /// The peer's next message goes into the slot. A longer one than `bytes` is an error.
    pub fn receive(&mut self, slot: SlotWriter, bytes: usize) -> io::Result<()> {
        // SAFETY: the card keeps its context.
        let post = unsafe { (*self.port.card.context).post_recv };
        self.post(post, (&slot.pool.clone(), slot.slot), bytes, slot)
    }
}

impl<T> Queue<(SlotReader, T)> {
    /// Whether the slot is registered with this queue's card.
    pub fn can_send(&self, slot: &SlotReader) -> bool {
        self.port.card.region(&slot.pool, slot.slot).is_some()
    }

    /// Sends the whole slot, and keeps `lease` for as long as the slot.
    pub fn send(&mut self, slot: SlotReader, lease: T) -> io::Result<()> {
        // SAFETY: the card keeps its context.
        let post = unsafe { (*self.port.card.context).post_send };
        self.post(post, (&slot.pool.clone(), slot.slot), slot.len(), (slot, lease))
    }
}

impl<S> AsFd for Queue<S> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the channel and its descriptor live until `drop`.
        unsafe { BorrowedFd::borrow_raw((*self.channel).fd) }
    }
}

impl<S> Drop for Queue<S> {
    fn drop(&mut self) {
        let verbs = self.port.card.verbs;
        // SAFETY: each object is destroyed once, before the one that it was created from.
        unsafe {
            if !self.pair.is_null() && (verbs.ibv_destroy_qp)(self.pair) != 0 {
                // The card may still touch these slots, so nobody may have them again.
                return std::mem::forget(std::mem::take(&mut self.posted));
            }
            if !self.completions.is_null() {
                (verbs.ibv_destroy_cq)(self.completions);
            }
            if !self.channel.is_null() {
                (verbs.ibv_destroy_comp_channel)(self.channel);
            }
        }
    }
}
