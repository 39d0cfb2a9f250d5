//! RDMA cards and their ports.

use super::registration::Region;
use super::verbs::{self, Context, GidEntry, Opaque, PortAttr, Verbs, created, verbs};
use crate::Pool;
use std::collections::BTreeMap;
use std::ffi::CStr;
use std::io;
use std::sync::{Arc, PoisonError, RwLock, Weak};

/// An open card with its protection domain.
pub struct Card {
    /// As `ibv_devices` lists it.
    pub name: String,
    pub(super) verbs: &'static Verbs,
    pub(super) context: *mut Context,
    pub(super) domain: Opaque,
    /// Registered memory by its first address.
    pub(super) regions: RwLock<BTreeMap<usize, Weak<Region>>>,
}

// SAFETY: libibverbs is thread-safe, and the pointers do not change.
unsafe impl Send for Card {}
// SAFETY: as above.
unsafe impl Sync for Card {}

/// How a port is reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Address {
    /// With RoCE, its IP address.
    pub gid: [u8; 16],
    /// With InfiniBand, its local identifier.
    pub lid: Option<u16>,
    /// In bytes.
    pub mtu: u16,
}

/// One address of an active port.
#[derive(Clone)]
pub struct Port {
    /// Its card.
    pub card: Arc<Card>,
    /// Its number there, from 1.
    pub number: u8,
    /// The address.
    pub address: Address,
    pub(super) gid_index: u8,
}

/// The RoCE v2 and InfiniBand addresses of all active ports. A card that cannot be opened is an error only if
/// no other has any.
pub fn ports() -> io::Result<Vec<Port>> {
    let (verbs, mut count) = (verbs()?, 0);
    // SAFETY: the list has `count` devices and lives until it is freed; open cards outlive it.
    let cards: Vec<_> = unsafe {
        let list = (verbs.ibv_get_device_list)(&raw mut count);
        if list.is_null() {
            // The kernel has no RDMA support loaded.
            return Ok(Vec::new());
        }
        let cards = (0..count as usize).map(|at| Card::open(verbs, *list.add(at))).collect();
        (verbs.ibv_free_device_list)(list);
        cards
    };
    let ports: Vec<Port> = cards.iter().flatten().flat_map(Card::ports).collect();
    match cards.into_iter().find_map(Result::err) {
        Some(error) if ports.is_empty() => Err(error),
        _ => Ok(ports),
    }
}

impl Card {
    /// # Safety
    /// `device` is of a list that has not been freed.
    unsafe fn open(verbs: &'static Verbs, device: Opaque) -> io::Result<Arc<Self>> {
        // SAFETY: a device has a name, and each result is checked before it is used.
        unsafe {
            let name =
                CStr::from_ptr((verbs.ibv_get_device_name)(device)).to_string_lossy().into_owned();
            let what = format!("open {name}");
            let context = created((verbs.ibv_open_device)(device), &what)?;
            let domain = created((verbs.ibv_alloc_pd)(context), &what);
            let domain = domain.inspect_err(|_| _ = (verbs.ibv_close_device)(context))?;
            Ok(Arc::new(Self { name, verbs, context, domain, regions: RwLock::default() }))
        }
    }

    fn ports(self: &Arc<Self>) -> Vec<Port> {
        let query = |number| {
            let mut port = PortAttr::default();
            // SAFETY: `port` is larger than what the library writes.
            let code = unsafe { (self.verbs.ibv_query_port)(self.context, number, &raw mut port) };
            (code == 0).then_some((number, port))
        };
        let active =
            (1..=u8::MAX).map_while(query).filter(|(_, port)| port.state == verbs::PORT_ACTIVE);
        active.flat_map(|(number, port)| self.addresses(number, &port)).collect()
    }

    fn addresses(self: &Arc<Self>, number: u8, port: &PortAttr) -> Vec<Port> {
        let lid = (port.link_layer != verbs::LINK_ETHERNET).then_some(port.lid);
        let mtu = 128 << port.active_mtu.clamp(1, 5);
        let address = |gid_index: u8| {
            let (mut entry, size) = (GidEntry::default(), size_of::<GidEntry>());
            // SAFETY: the library is told the size of `entry`.
            let code = unsafe {
                (self.verbs._ibv_query_gid_ex)(
                    self.context,
                    number.into(),
                    gid_index.into(),
                    &raw mut entry,
                    0,
                    size,
                )
            };
            let usable =
                if lid.is_some() { gid_index == 0 } else { entry.gid_type == verbs::GID_ROCE_V2 };
            let address = Address { gid: entry.gid, lid, mtu };
            (code == 0 && usable).then(|| Port { card: self.clone(), number, address, gid_index })
        };
        (0..=u8::MAX).take(port.gid_tbl_len as usize).filter_map(address).collect()
    }

    /// The region that has the pages which this slot has now.
    pub(super) fn region(&self, pool: &Pool, slot: u32) -> Option<Arc<Region>> {
        let (address, _) = pool.span(&(slot..slot.checked_add(1)?))?;
        let regions = self.regions.read().unwrap_or_else(PoisonError::into_inner);
        let region = regions.range(..=address.addr()).next_back()?.1.upgrade()?;
        region.covers(pool, slot).then_some(region)
    }
}

impl Drop for Card {
    fn drop(&mut self) {
        // SAFETY: regions and queues keep their card, so none is left.
        unsafe {
            (self.verbs.ibv_dealloc_pd)(self.domain);
            (self.verbs.ibv_close_device)(self.context);
        }
    }
}
