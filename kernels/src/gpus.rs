//! The memory of this machine's GPUs, from NVML, which comes with NVIDIA's driver.

use libloading::Library;
use std::ffi::{CStr, c_int, c_uint, c_void};

type Device = *mut c_void;

/// One GPU.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Gpu {
    /// As `CUDA_VISIBLE_DEVICES` takes it.
    pub uuid: String,
    /// Bytes that no process has.
    pub free: u64,
}

/// All GPUs; `None` without NVML, or if they share the system's memory.
pub fn gpus() -> Option<Vec<Gpu>> {
    // SAFETY: the library's initialisers have no preconditions, and the signatures are those of nvml.h. Each
    // call gets room for what it writes: `nvmlMemory_t` is total, free and used as 64-bit numbers.
    unsafe {
        // Its threads may outlive the calls, so it is never unloaded.
        let library = Box::leak(Box::new(Library::new("libnvidia-ml.so.1").ok()?));
        let init: unsafe extern "C" fn() -> c_int = *library.get("nvmlInit_v2").ok()?;
        let shutdown: unsafe extern "C" fn() -> c_int = *library.get("nvmlShutdown").ok()?;
        let count: unsafe extern "C" fn(*mut c_uint) -> c_int =
            *library.get("nvmlDeviceGetCount_v2").ok()?;
        let handle: unsafe extern "C" fn(c_uint, *mut Device) -> c_int =
            *library.get("nvmlDeviceGetHandleByIndex_v2").ok()?;
        let memory: unsafe extern "C" fn(Device, *mut [u64; 3]) -> c_int =
            *library.get("nvmlDeviceGetMemoryInfo").ok()?;
        let name: unsafe extern "C" fn(Device, *mut u8, c_uint) -> c_int =
            *library.get("nvmlDeviceGetUUID").ok()?;
        let gpu = |index| {
            let (mut device, mut bytes, mut uuid) = (std::ptr::null_mut(), [0; 3], [0; 96]);
            let is_read = handle(index, &raw mut device) == 0
                && memory(device, &raw mut bytes) == 0
                && name(device, uuid.as_mut_ptr(), 96) == 0;
            let uuid = CStr::from_bytes_until_nul(&uuid).ok().filter(|_| is_read)?;
            Some(Gpu { uuid: uuid.to_string_lossy().into_owned(), free: bytes[1] })
        };
        let mut devices = 0;
        (init() == 0).then_some(())?;
        let all = if count(&raw mut devices) == 0 { (0..devices).map(gpu).collect() } else { None };
        shutdown();
        all
    }
}
