//! A stream and its ring. A worker has one lane for loads and one for saves.

use crate::driver::{Buffer, Context, Result, call, copy_batch};
use crate::plan::{Chunk, Piece, Span, chunks, runs, take};
use crate::ring::{Ring, SLOTS};
use cudarc::driver::sys::{self, CUevent, CUevent_flags, CUfunction, CUmodule, CUstream};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_void;
use std::ptr::{from_ref, null_mut};

const PTX: &str = concat!(include_str!("pages.ptx"), "\0");
/// As in `pages.cu`.
const BATCH_PAGES: usize = 512;
const WARP: u32 = 32;
const BLOCK_WARPS: u32 = 8;

/// How a batch crosses between the GPU and the ring.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    /// One call for each contiguous run.
    Plain,
    /// One call for all runs.
    Batched,
    /// One copy, and a kernel that gathers or scatters the pieces on the GPU.
    Kernel,
}

/// The pages of one cache group.
struct Group {
    pages: u32,
    page_bytes: usize,
    pieces: Vec<Piece>,
    /// On the GPU, with their number.
    chunks: (Buffer, u32),
}

/// `Batch` in `pages.cu`.
#[repr(C)]
struct Batch {
    chunks: u64,
    staging: u64,
    page_bytes: u64,
    count: u32,
    pages: [u32; BATCH_PAGES],
}

/// See the module's documentation. One thread uses it at a time.
pub struct Lane {
    stream: CUstream,
    /// For each slot: the GPU is done with it.
    done: Vec<CUevent>,
    /// Null until a kernel is needed, because an old driver may refuse it.
    module: CUmodule,
    groups: BTreeMap<u32, Group>,
    /// One is enough, because a stream runs in order.
    staging: Buffer,
    ring: Ring,
    context: Context,
}

impl Lane {
    /// `batch_bytes` must hold the largest page. So many `threads` copy between the ring and DRAM.
    pub fn open(device: i32, batch_bytes: usize, threads: usize) -> Result<Self> {
        let context = Context::join(device)?;
        context.enter()?;
        let ring = Ring::new(batch_bytes, threads, context.numa_node())?;
        let (staging, groups) = (Buffer::new(batch_bytes)?, BTreeMap::new());
        let mut lane = Self {
            stream: null_mut(),
            done: Vec::new(),
            module: null_mut(),
            groups,
            staging,
            ring,
            context,
        };
        let unordered = sys::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
        // Waiting sleeps instead of spinning.
        let flags = CUevent_flags::CU_EVENT_BLOCKING_SYNC as u32
            | CUevent_flags::CU_EVENT_DISABLE_TIMING as u32;
        // SAFETY: The driver writes only to the handles.
        unsafe {
            call!(cuStreamCreate(&mut lane.stream, unordered))?;
            for _ in 0..SLOTS {
                let mut event = null_mut();
                call!(cuEventCreate(&mut event, flags))?;
                lane.done.push(event);
            }
        }
        Ok(lane)
    }

    /// Describes the pages of a cache group.
    ///
    /// # Safety
    /// The pieces of so many pages are memory of this GPU for as long as the lane lives.
    pub unsafe fn add_group(&mut self, id: u32, pages: u32, pieces: &[Piece]) -> Result<()> {
        let page_bytes = pieces.iter().map(|piece| piece.bytes as usize).sum();
        if !(1..=self.ring.slot_bytes).contains(&page_bytes) {
            return Err(format!(
                "a page of {page_bytes} bytes does not fit into a batch; report this"
            ));
        }
        self.context.enter()?;
        let table = chunks(pieces);
        let bytes = table.len() * size_of::<Chunk>();
        let buffer = Buffer::new(bytes)?;
        // SAFETY: Both have so many bytes, and the copy ends here.
        unsafe {
            call!(cuMemcpyHtoDAsync_v2(buffer.0, table.as_ptr().cast(), bytes, self.stream))?;
            call!(cuStreamSynchronize(self.stream))?;
        }
        let chunks = (buffer, table.len() as u32);
        self.groups.insert(id, Group { pages, page_bytes, pieces: pieces.to_vec(), chunks });
        Ok(())
    }

    /// Loads or saves pages, once the GPU has reached the event `after`. Their bytes are those of `spans` in turn.
    /// Nothing is read or written after it returns, also with an error.
    ///
    /// # Safety
    /// `after` is an event or null. The spans are readable, and for a save writable.
    pub unsafe fn copy(
        &mut self,
        method: Method,
        save: bool,
        after: CUevent,
        group: u32,
        pages: &[u32],
        spans: &[Span],
    ) -> Result<()> {
        let bytes: usize = spans.iter().map(|span| span.bytes).sum();
        let fits = |it: &&Group| {
            bytes == pages.len() * it.page_bytes && pages.iter().all(|page| *page < it.pages)
        };
        let group = self.groups.get(&group).filter(fits).ok_or("no such pages; report this")?;
        self.context.enter()?;
        // SAFETY: The caller's promise, and the check above.
        unsafe {
            if method == Method::Kernel && self.module.is_null() {
                call!(cuModuleLoadData(&mut self.module, PTX.as_ptr().cast()))?;
            }
            if !after.is_null() {
                call!(cuStreamWaitEvent(self.stream, after, 0))?;
            }
            let copied = self.pass(method, save, group, pages, spans.iter().copied().collect());
            copied.and(call!(cuStreamSynchronize(self.stream)))
        }
    }

    /// Passes the pages through the ring, batch by batch.
    unsafe fn pass(
        &self,
        method: Method,
        save: bool,
        group: &Group,
        pages: &[u32],
        mut spans: VecDeque<Span>,
    ) -> Result<()> {
        let batches = pages.chunks(BATCH_PAGES.min(self.ring.slot_bytes / group.page_bytes));
        let mut under_way = VecDeque::new();
        // SAFETY: A slot is touched only before its batch is queued, and after its event.
        unsafe {
            let finish = |(slot, done, spans)| {
                call!(cuEventSynchronize(done)).map(|()| self.ring.copy(slot, spans, true))
            };
            for (pages, (slot, done)) in batches.zip(self.done.iter().enumerate().cycle()) {
                if under_way.len() == SLOTS {
                    under_way.pop_front().map_or(Ok(()), finish)?;
                }
                let mut part = take(&mut spans, pages.len() * group.page_bytes);
                if !save {
                    self.ring.copy(slot, std::mem::take(&mut part), false);
                }
                self.queue(method, save, group, pages, self.ring.address(slot))?;
                call!(cuEventRecord(*done, self.stream))?;
                under_way.push_back((slot, *done, part));
            }
            under_way.into_iter().try_for_each(finish)
        }
    }

    /// Queues the copies between these pages and the slot at `host`.
    unsafe fn queue(
        &self,
        method: Method,
        save: bool,
        group: &Group,
        pages: &[u32],
        host: usize,
    ) -> Result<()> {
        // SAFETY: The pages are the group's, and their bytes fit into a slot and into the staging buffer.
        unsafe {
            let cross = |device, host: usize, bytes| match save {
                true => {
                    call!(cuMemcpyDtoHAsync_v2(host as *mut c_void, device, bytes, self.stream))
                }
                false => {
                    call!(cuMemcpyHtoDAsync_v2(device, host as *const c_void, bytes, self.stream))
                }
            };
            let whole = || cross(self.staging.0, host, pages.len() * group.page_bytes);
            let runs = || runs(&group.pieces, pages).into_iter();
            match method {
                Method::Plain => {
                    runs().try_for_each(|it| cross(it.device, host + it.offset, it.bytes))
                }
                Method::Batched => {
                    let (mut device, mut ring, mut sizes): (Vec<_>, Vec<_>, Vec<_>) =
                        runs().map(|it| (it.device, (host + it.offset) as u64, it.bytes)).collect();
                    let (to, from) =
                        if save { (&mut ring, &mut device) } else { (&mut device, &mut ring) };
                    copy_batch(to, from, &mut sizes, self.stream)
                }
                Method::Kernel if save => {
                    self.launch(c"gather", group, pages).and_then(|()| whole())
                }
                Method::Kernel => whole().and_then(|()| self.launch(c"scatter", group, pages)),
            }
        }
    }

    unsafe fn launch(&self, kernel: &std::ffi::CStr, group: &Group, pages: &[u32]) -> Result<()> {
        let Group { chunks: (chunks, count), page_bytes, .. } = group;
        let batch = Batch {
            chunks: chunks.0,
            staging: self.staging.0,
            page_bytes: *page_bytes as u64,
            count: *count,
            pages: std::array::from_fn(|at| pages.get(at).copied().unwrap_or_default()),
        };
        let (mut function, mut arguments): (CUfunction, _) =
            (null_mut(), [from_ref(&batch).cast_mut().cast()]);
        let (x, y, threads) = (count.div_ceil(BLOCK_WARPS), pages.len() as u32, BLOCK_WARPS * WARP);
        // SAFETY: The kernel takes one `Batch`, which the driver copies.
        unsafe {
            call!(cuModuleGetFunction(&mut function, self.module, kernel.as_ptr()))?;
            call!(cuLaunchKernel(
                function,
                x,
                y,
                1,
                threads,
                1,
                1,
                0,
                self.stream,
                arguments.as_mut_ptr(),
                null_mut()
            ))
        }
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        let _ = self.context.enter();
        // SAFETY: These handles are the lane's, and no work is under way between its calls.
        unsafe {
            self.done.iter().for_each(|event| _ = sys::cuEventDestroy_v2(*event));
            if !self.module.is_null() {
                let _ = sys::cuModuleUnload(self.module);
            }
            if !self.stream.is_null() {
                let _ = sys::cuStreamDestroy_v2(self.stream);
            }
        }
    }
}
