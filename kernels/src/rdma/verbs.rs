//! The part of `infiniband/verbs.h` that is used, for 64-bit Linux. Of structures that the library allocates,
//! only the first fields are declared.

use libloading::Library;
use std::ffi::{c_char, c_int, c_uint, c_void};
use std::io;
use std::sync::LazyLock;

/// A structure whose fields are not needed.
pub(super) type Opaque = *mut c_void;

pub(super) const PORT_ACTIVE: u32 = 4;
pub(super) const LINK_ETHERNET: u8 = 2;
pub(super) const GID_ROCE_V2: u32 = 2;
pub(super) const ACCESS_LOCAL_WRITE: c_int = 1;
pub(super) const RELIABLE_CONNECTION: u32 = 2;
pub(super) const OPCODE_SEND: u32 = 2;

#[repr(C)]
pub(super) struct Context {
    _device: Opaque,
    _before_poll: [Opaque; 11],
    pub(super) poll_cq: unsafe extern "C" fn(Opaque, c_int, *mut Completion) -> c_int,
    pub(super) req_notify_cq: unsafe extern "C" fn(Opaque, c_int) -> c_int,
    _before_post: [Opaque; 12],
    pub(super) post_send: Post,
    pub(super) post_recv: Post,
}

pub(super) type Post = unsafe extern "C" fn(*mut Qp, *mut Work, *mut *mut Work) -> c_int;

#[repr(C)]
#[derive(Default)]
pub(super) struct PortAttr {
    pub(super) state: u32,
    _max_mtu: u32,
    /// 1 for 256 bytes to 5 for 4096.
    pub(super) active_mtu: u32,
    pub(super) gid_tbl_len: c_int,
    _counters: [u32; 4],
    _pkey_tbl_len: u16,
    pub(super) lid: u16,
    _link: [u8; 10],
    pub(super) link_layer: u8,
    _rest: [u8; 17],
}

#[repr(C, align(8))]
#[derive(Default, Clone, Copy)]
pub(super) struct GidEntry {
    pub(super) gid: [u8; 16],
    _index_and_port: [u32; 2],
    pub(super) gid_type: u32,
    _ndev_ifindex: u32,
}

#[repr(C)]
pub(super) struct Mr {
    _context_to_length: [Opaque; 4],
    _handle: u32,
    pub(super) lkey: u32,
}

#[repr(C)]
pub(super) struct Qp {
    _context_to_srq: [Opaque; 6],
    _handle: u32,
    pub(super) qp_num: u32,
}

#[repr(C)]
pub(super) struct Channel {
    _context: Opaque,
    pub(super) fd: c_int,
}

#[repr(C)]
#[derive(Default)]
pub(super) struct QpInitAttr {
    pub(super) qp_context: Opaque,
    pub(super) send_cq: Opaque,
    pub(super) recv_cq: Opaque,
    pub(super) srq: Opaque,
    pub(super) max_send_wr: u32,
    pub(super) max_recv_wr: u32,
    pub(super) max_send_sge: u32,
    pub(super) max_recv_sge: u32,
    pub(super) max_inline_data: u32,
    pub(super) qp_type: u32,
    pub(super) sq_sig_all: c_int,
}

#[repr(C, align(8))]
#[derive(Default)]
pub(super) struct AhAttr {
    pub(super) dgid: [u8; 16],
    pub(super) flow_label: u32,
    pub(super) sgid_index: u8,
    pub(super) hop_limit: u8,
    pub(super) traffic_class: u8,
    pub(super) padding: u8,
    pub(super) dlid: u16,
    pub(super) sl: u8,
    pub(super) src_path_bits: u8,
    pub(super) static_rate: u8,
    pub(super) is_global: u8,
    pub(super) port_num: u8,
}

#[repr(C)]
#[derive(Default)]
pub(super) struct QpAttr {
    pub(super) qp_state: u32,
    pub(super) cur_qp_state: u32,
    pub(super) path_mtu: u32,
    pub(super) path_mig_state: u32,
    pub(super) qkey: u32,
    pub(super) rq_psn: u32,
    pub(super) sq_psn: u32,
    pub(super) dest_qp_num: u32,
    pub(super) qp_access_flags: u32,
    pub(super) cap: [u32; 5],
    pub(super) ah_attr: AhAttr,
    pub(super) alt_ah_attr: AhAttr,
    pub(super) pkey_index: [u16; 2],
    pub(super) draining: [u8; 2],
    pub(super) rd_atomic: [u8; 2],
    pub(super) min_rnr_timer: u8,
    pub(super) port_num: u8,
    pub(super) timeout: u8,
    pub(super) retry_cnt: u8,
    pub(super) rnr_retry: u8,
    pub(super) alt_port_and_timeout: [u8; 2],
    pub(super) rate_limit: u32,
}

/// The states of a queue pair, each with the mask of the attributes that entering it takes.
pub(super) mod state {
    /// Access flags, partition key, port.
    pub(in super::super) const INIT: (u32, i32) = (1, 1 | 1 << 3 | 1 << 4 | 1 << 5);
    /// Address, MTU, first packet, RNR timer, reads, the peer's number.
    pub(in super::super) const READY_TO_RECEIVE: (u32, i32) =
        (2, 1 | 1 << 7 | 1 << 8 | 1 << 12 | 1 << 15 | 1 << 17 | 1 << 20);
    /// Timeout, both retry counts, reads, first packet.
    pub(in super::super) const READY_TO_SEND: (u32, i32) =
        (3, 1 | 1 << 9 | 1 << 10 | 1 << 11 | 1 << 13 | 1 << 16);
}

#[repr(C)]
pub(super) struct Segment {
    pub(super) addr: u64,
    pub(super) length: u32,
    pub(super) lkey: u32,
}

/// `ibv_send_wr`, which begins like `ibv_recv_wr`.
#[repr(C)]
#[derive(Default)]
pub(super) struct Work {
    pub(super) wr_id: u64,
    pub(super) next: Opaque,
    pub(super) sg_list: *mut Segment,
    pub(super) num_sge: c_int,
    pub(super) opcode: u32,
    pub(super) rest: [u64; 12],
}

#[repr(C)]
#[derive(Default)]
pub(super) struct Completion {
    _wr_id: u64,
    pub(super) status: u32,
    _opcode_and_vendor_err: [u32; 2],
    pub(super) byte_len: u32,
    _rest: [u32; 6],
}

const _: () = {
    use std::mem::offset_of;
    assert!(offset_of!(PortAttr, lid) == 34 && offset_of!(PortAttr, link_layer) == 46);
    assert!(size_of::<QpAttr>() == 144 && offset_of!(QpAttr, min_rnr_timer) == 128);
    assert!(size_of::<AhAttr>() == 32 && offset_of!(AhAttr, dlid) == 24);
    assert!(size_of::<Work>() == 128 && size_of::<Completion>() == 48);
};

/// Declares the library's functions, and the code that looks them up.
macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        pub(super) struct Verbs {
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
            _library: Library,
        }

        fn load() -> Result<Verbs, libloading::Error> {
            // SAFETY: the library's initialisers have no preconditions. The signatures are those of its header,
            // and the functions live as long as the library beside them.
            unsafe {
                let library = Library::new("libibverbs.so.1")?;
                Ok(Verbs { $($name: *library.get(stringify!($name))?,)* _library: library })
            }
        }
    };
}

functions! {
    ibv_get_device_list(*mut c_int) -> *mut Opaque;
    ibv_free_device_list(*mut Opaque);
    ibv_get_device_name(Opaque) -> *const c_char;
    ibv_open_device(Opaque) -> *mut Context;
    ibv_close_device(*mut Context) -> c_int;
    ibv_query_port(*mut Context, u8, *mut PortAttr) -> c_int;
    _ibv_query_gid_ex(*mut Context, u32, u32, *mut GidEntry, u32, usize) -> c_int;
    ibv_alloc_pd(*mut Context) -> Opaque;
    ibv_dealloc_pd(Opaque) -> c_int;
    ibv_reg_mr(Opaque, Opaque, usize, c_int) -> *mut Mr;
    ibv_dereg_mr(*mut Mr) -> c_int;
    ibv_create_comp_channel(*mut Context) -> *mut Channel;
    ibv_destroy_comp_channel(*mut Channel) -> c_int;
    ibv_create_cq(*mut Context, c_int, Opaque, *mut Channel, c_int) -> Opaque;
    ibv_destroy_cq(Opaque) -> c_int;
    ibv_get_cq_event(*mut Channel, *mut Opaque, *mut Opaque) -> c_int;
    ibv_ack_cq_events(Opaque, c_uint);
    ibv_create_qp(Opaque, *mut QpInitAttr) -> *mut Qp;
    ibv_modify_qp(*mut Qp, *mut QpAttr, c_int) -> c_int;
    ibv_destroy_qp(*mut Qp) -> c_int;
    ibv_wc_status_str(u32) -> *const c_char;
}

/// The library. The error is of kind `NotFound`.
pub(super) fn verbs() -> io::Result<&'static Verbs> {
    static LOADED: LazyLock<Option<Verbs>> = LazyLock::new(|| load().ok());
    let missing = || {
        io::Error::new(io::ErrorKind::NotFound, "libibverbs is missing or older than release 32")
    };
    LOADED.as_ref().ok_or_else(missing)
}

fn failure(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {what}: {error}"))
}

/// The result of a function that returns null and sets `errno`.
pub(super) fn created<T>(pointer: *mut T, what: &str) -> io::Result<*mut T> {
    if pointer.is_null() { Err(failure(what, &io::Error::last_os_error())) } else { Ok(pointer) }
}

/// The result of a function that returns an error number.
pub(super) fn succeeded(code: c_int, what: &str) -> io::Result<()> {
    if code == 0 {
        Ok(())
    } else {
        Err(failure(what, &io::Error::from_raw_os_error(code.saturating_abs())))
    }
}
