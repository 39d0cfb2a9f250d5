//! The Python package of `python/`, with the CUDA copier in place of its native module. The binary holds a copy, so
//! that the connector and policies need no installation.

use std::ffi::OsString;
use std::io;
use std::path::Path;

macro_rules! package {
    ($($file:literal),*) => {
        [$(($file, include_bytes!(concat!("../../../python/dynamo_node/", $file)).as_slice())),*]
    };
}
const PACKAGE: [(&str, &[u8]); 18] = package!(
    "__init__.py",
    "backlog.py",
    "cluster.py",
    "copier.py",
    "cuda.py",
    "guard.py",
    "layout.py",
    "learned.py",
    "link.py",
    "pages.py",
    "policy.py",
    "scheduler.py",
    "session.py",
    "sglang.py",
    "vllm.py",
    "vllm_cache.py",
    "weights.py",
    "worker.py"
);
const COPIER: (&str, &[u8]) = ("libcuda_copier.so", include_bytes!(env!("CUDA_COPIER")));

/// Writes the package below `folder`; returns a `PYTHONPATH` that has it before `inherited`.
pub fn install(folder: &Path, inherited: Option<OsString>) -> io::Result<OsString> {
    let package = folder.join("python/dynamo_node");
    std::fs::create_dir_all(&package)?;
    for (file, bytes) in PACKAGE.into_iter().chain([COPIER]) {
        let file = package.join(file);
        // Another child may be reading it.
        if std::fs::read(&file).ok().as_deref() != Some(bytes) {
            std::fs::write(file, bytes)?;
        }
    }
    let paths =
        [folder.join("python").into()].into_iter().chain(inherited.filter(|it| !it.is_empty()));
    Ok(paths.collect::<Vec<OsString>>().join(":".as_ref()))
}
