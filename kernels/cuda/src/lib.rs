//! Copies an engine's KV pages between a GPU and DRAM. `python/dynamo_node/cuda.py` loads this C interface into
//! vLLM's worker, where it joins torch's CUDA context.
//!
//! Each function returns null, or an error with its remedy that is valid until the thread's next call.

mod driver;
mod lane;
mod plan;
mod ring;

use driver::Result;
pub use lane::{Lane, Method};
pub use plan::{Piece, Span};
use std::cell::RefCell;
use std::ffi::{CString, c_char, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{ptr, slice};

thread_local! {
    static ERROR: RefCell<CString> = RefCell::default();
}

/// cudarc panics if the driver lacks a function.
fn answer(work: impl FnOnce() -> Result<()>) -> *const c_char {
    let error = match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(())) => return ptr::null(),
        Ok(Err(error)) => error,
        Err(panic) => {
            let why = panic.downcast_ref::<String>().map_or("a panic", String::as_str);
            format!("{why}; update the NVIDIA driver, or report this")
        }
    };
    ERROR.set(CString::new(error).unwrap_or_default());
    ERROR.with_borrow(|error| error.as_ptr())
}

/// See [`Lane::open`].
///
/// # Safety
/// `lane` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dynamo_lane_open(
    lane: *mut *mut Lane,
    device: i32,
    batch_bytes: usize,
    threads: usize,
) -> *const c_char {
    answer(|| {
        let opened = Box::new(Lane::open(device, batch_bytes, threads)?);
        // SAFETY: The caller's promise.
        unsafe { lane.write(Box::into_raw(opened)) };
        Ok(())
    })
}

/// See [`Lane::add_group`].
///
/// # Safety
/// As there; `pieces` has `count` elements.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dynamo_lane_add_group(
    lane: &mut Lane,
    group: u32,
    pages: u32,
    pieces: *const Piece,
    count: usize,
) -> *const c_char {
    // SAFETY: The caller's promise.
    answer(|| unsafe { lane.add_group(group, pages, slice::from_raw_parts(pieces, count)) })
}

/// See [`Lane::copy`].
///
/// # Safety
/// As there; `pages` and `spans` have so many elements.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dynamo_lane_copy(
    lane: &mut Lane,
    method: Method,
    save: bool,
    after: *mut c_void,
    group: u32,
    pages: *const u32,
    page_count: usize,
    spans: *const Span,
    span_count: usize,
) -> *const c_char {
    // SAFETY: The caller's promise.
    answer(|| unsafe {
        let pages = slice::from_raw_parts(pages, page_count);
        let spans = slice::from_raw_parts(spans, span_count);
        lane.copy(method, save, after.cast(), group, pages, spans)
    })
}

/// Frees a lane.
#[unsafe(no_mangle)]
pub extern "C" fn dynamo_lane_close(lane: Box<Lane>) -> *const c_char {
    answer(|| {
        drop(lane);
        Ok(())
    })
}
