//! The CUDA driver, through cudarc, with errors for people.

use cudarc::driver::sys::{self, CUdeviceptr, CUresult, CUstream};
use std::ffi::CStr;
use std::ptr::null_mut;

pub(crate) type Result<T> = std::result::Result<T, String>;

const UPDATE: &str = "update the NVIDIA driver";

pub(crate) fn check(what: &str, result: CUresult) -> Result<()> {
    let remedy = match result {
        CUresult::CUDA_SUCCESS => return Ok(()),
        CUresult::CUDA_ERROR_OUT_OF_MEMORY => {
            "free some memory, lower --gpu-memory-utilization, or raise the limit on locked memory"
        }
        CUresult::CUDA_ERROR_UNSUPPORTED_PTX_VERSION
        | CUresult::CUDA_ERROR_SYSTEM_DRIVER_MISMATCH
        | CUresult::CUDA_ERROR_NOT_SUPPORTED => UPDATE,
        _ => "check the GPU with nvidia-smi and the kernel's log",
    };
    Err(format!("{what} failed with {result:?}; {remedy}"))
}

/// Calls a function of the driver, and names it in the error.
macro_rules! call {
    ($name:ident($($argument:expr),*)) => {
        $crate::driver::check(stringify!($name), cudarc::driver::sys::$name($($argument),*))
    };
}
pub(crate) use call;

/// A GPU's primary context, which torch uses too.
pub(crate) struct Context {
    device: sys::CUdevice,
    context: sys::CUcontext,
}

impl Context {
    pub(crate) fn join(ordinal: i32) -> Result<Self> {
        let (mut device, mut context) = (0, null_mut());
        // SAFETY: The driver writes only to these two variables.
        unsafe {
            if !sys::is_culib_present() {
                return Err(
                    "there is no NVIDIA driver; install it, or pass it to the container".into()
                );
            }
            call!(cuInit(0))?;
            call!(cuDeviceGet(&mut device, ordinal))?;
            call!(cuDevicePrimaryCtxRetain(&mut context, device))?;
        }
        Ok(Self { device, context })
    }

    /// Makes it the calling thread's context.
    pub(crate) fn enter(&self) -> Result<()> {
        // SAFETY: It is retained.
        unsafe { call!(cuCtxSetCurrent(self.context)) }
    }

    /// The NUMA node next to the GPU, if Linux knows one.
    pub(crate) fn numa_node(&self) -> Option<u32> {
        let mut id = [0u8; 32];
        // SAFETY: The driver writes at most so many bytes.
        unsafe { call!(cuDeviceGetPCIBusId(id.as_mut_ptr().cast(), 31, self.device)) }.ok()?;
        let id = CStr::from_bytes_until_nul(&id).ok()?.to_str().ok()?.to_lowercase();
        let node = std::fs::read_to_string(format!("/sys/bus/pci/devices/{id}/numa_node")).ok()?;
        node.trim().parse().ok()
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: It is retained, and its owner drops it last.
        let _ = unsafe { sys::cuDevicePrimaryCtxRelease_v2(self.device) };
    }
}

/// Memory on the GPU.
pub(crate) struct Buffer(pub(crate) CUdeviceptr);

impl Buffer {
    pub(crate) fn new(bytes: usize) -> Result<Self> {
        let mut address = 0;
        // SAFETY: The driver writes only to `address`.
        unsafe { call!(cuMemAlloc_v2(&mut address, bytes)) }.map(|()| Self(address))
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: It is allocated, and a lane has no work under way between its calls.
        let _ = unsafe { sys::cuMemFree_v2(self.0) };
    }
}

/// `cuMemcpyBatchAsync` as of CUDA 13. cudarc has only one of its two forms at a time.
type BatchCopy = unsafe extern "C" fn(
    *mut CUdeviceptr,
    *mut CUdeviceptr,
    *mut usize,
    usize,
    *mut sys::CUmemcpyAttributes,
    *mut usize,
    usize,
    CUstream,
) -> CUresult;

/// Queues many copies with one call.
///
/// # Safety
/// The three lists are equally long, and name memory that stays valid until the stream has done the copies.
pub(crate) unsafe fn copy_batch(
    to: &mut [CUdeviceptr],
    from: &mut [CUdeviceptr],
    sizes: &mut [usize],
    stream: CUstream,
) -> Result<()> {
    let (count, mut first, mut failed) = (sizes.len(), 0, 0);
    let (to, from, sizes) = (to.as_mut_ptr(), from.as_mut_ptr(), sizes.as_mut_ptr());
    // The hints are ignored for memory that is not managed.
    let hint =
        sys::CUmemLocation { type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_INVALID, id: 0 };
    let mut how = sys::CUmemcpyAttributes {
        srcAccessOrder: sys::CUmemcpySrcAccessOrder::CU_MEMCPY_SRC_ACCESS_ORDER_STREAM,
        srcLocHint: hint,
        dstLocHint: hint,
        flags: 0,
    };
    // SAFETY: The caller's promise. Each function is called by its declaration in cuda.h.
    unsafe {
        if let Ok(copy) = sys::culib().get::<BatchCopy>("cuMemcpyBatchAsync_v2") {
            let result = copy(to, from, sizes, count, &mut how, &mut first, 1, stream);
            check("cuMemcpyBatchAsync_v2", result)
        } else if sys::culib().get::<*const ()>("cuMemcpyBatchAsync").is_ok() {
            call!(cuMemcpyBatchAsync(
                to,
                from,
                sizes,
                count,
                &mut how,
                &mut first,
                1,
                &mut failed,
                stream
            ))
        } else {
            Err(format!("batched copies need CUDA 12.8; {UPDATE}"))
        }
    }
}
