//! Builds `kernels/cuda` as a shared library, which the binary carries. Stable Cargo cannot depend on such a file.
#![allow(clippy::disallowed_methods)] // reads Cargo's variables

use std::env::var;
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (folder, target) = (var("OUT_DIR")?, var("TARGET")?);
    let status = Command::new(var("CARGO")?)
        .args(["rustc", "--locked", "--package", "cuda-copier", "--crate-type", "cdylib"])
        .args(["--profile", "copier", "--target", &target, "--target-dir", &folder])
        .env("CARGO_BUILD_BUILD_DIR", &folder)
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .status()?;
    if !status.success() {
        return Err("cannot build kernels/cuda; see the messages above".into());
    }
    println!("cargo::rustc-env=CUDA_COPIER={folder}/{target}/copier/libcuda_copier.so");
    println!("cargo::rerun-if-changed=../../kernels/cuda/src");
    println!("cargo::rerun-if-changed=../../kernels/cuda/Cargo.toml");
    Ok(())
}
