//! Whether a model's weights fit this machine. Estimates err both ways, so only what cannot work is refused.

use crate::config::recipe::flags;
use crate::config::{EngineConfig, Kind};
use crate::limits::Memory;
use common::CliError;
use kernels::Gpu;

/// What an engine takes on each GPU beside the weights, at least.
const OVERHEAD: u64 = 1 << 30;
/// With these the weights on the GPUs may be smaller than their files.
const SHRINKING: [&str; 3] = ["--cpu-offload-gb", "--quantization", "-q"];

/// The GPUs that `CUDA_VISIBLE_DEVICES` leaves, in its order.
fn visible(gpus: Vec<Gpu>, variable: Option<String>) -> Vec<Gpu> {
    let Some(variable) = variable else { return gpus };
    let find = |name: &str| match name.parse::<usize>() {
        Ok(index) => gpus.get(index),
        Err(_) => gpus.iter().find(|it| !name.is_empty() && it.uuid.starts_with(name)),
    };
    variable.split(',').map_while(|name| find(name.trim()).cloned()).collect()
}

/// `bytes` is the size of the model's files.
pub(super) fn check(engine: &EngineConfig, bytes: u64) -> Result<(), CliError> {
    let variable = engine
        .server
        .env
        .get("CUDA_VISIBLE_DEVICES")
        .cloned()
        .or(std::env::var("CUDA_VISIBLE_DEVICES").ok());
    let gpus =
        matches!(engine.kind, Kind::Guest(_)).then(kernels::gpus).flatten().unwrap_or_default();
    check_on(engine, bytes, &visible(gpus, variable), Memory::read().usable())
}

fn check_on(engine: &EngineConfig, bytes: u64, gpus: &[Gpu], memory: u64) -> Result<(), CliError> {
    let args = || flags(&engine.server.args);
    let size = |names: &[&str]| {
        let words =
            args().filter(|(name, _)| names.contains(&&**name)).last().map(|(_, words)| words);
        words
            .and_then(|it| it.last()?.rsplit('=').next()?.parse::<u16>().ok())
            .map_or(1, usize::from)
    };
    let (name, gb) = (&engine.served_name, |bytes: u64| bytes as f64 / 1e9);
    let wanted = size(&["--tensor-parallel-size", "--tp-size", "--tp", "-tp"])
        * size(&["--pipeline-parallel-size", "--pp-size", "-pp"]);
    let free: u64 = gpus.iter().take(wanted).map(|it| it.free.saturating_sub(OVERHEAD)).sum();
    let why = match gpus.len() {
        _ if engine.is_mock() || args().any(|(name, _)| SHRINKING.contains(&&*name)) => {
            return Ok(());
        }
        0 if bytes > memory => format!(
            "its weights take {:.1} GB, and the memory here is {:.1} GB",
            gb(bytes),
            gb(memory)
        ),
        0 => return Ok(()),
        have if have < wanted => format!("its engine takes {wanted} GPUs, and there are {have}"),
        _ if bytes > free => format!(
            "its weights take {:.1} GB, and {wanted} GPUs have room for {:.1} GB",
            gb(bytes),
            gb(free)
        ),
        _ => return Ok(()),
    };
    let help = "free some memory, give another --tensor-parallel-size after `--`, or serve a smaller model with --model \
                instead of --mirror";
    Err(CliError::new(format!("{name} does not fit this machine: {why}"), help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_must_fit_the_gpus_that_the_engine_takes_or_else_the_memory() {
        let all = [24, 24, 80].map(|gib: u64| Gpu { uuid: format!("GPU-{gib}"), free: gib << 30 });
        let fits = |args: &str, variable: Option<&str>, gib: u64| {
            let mut engine = EngineConfig::default();
            engine.server.args = args.split_whitespace().map(String::from).collect();
            let gpus = visible(all.to_vec(), variable.map(String::from));
            check_on(&engine, gib << 30, &gpus, 16 << 30).map_err(|error| error.line())
        };
        assert!(fits("", None, 40).unwrap_err().contains("1 GPUs have room for 24.7 GB"));
        assert!(fits("-tp 4", None, 1).unwrap_err().contains("takes 4 GPUs, and there are 3"));
        assert!(fits("", Some(""), 40).unwrap_err().contains("the memory here is 17.2 GB"));
        for (args, variable) in
            [("-tp 4 --tp-size=2", None), ("", Some("2")), ("", Some("GPU-8")), ("-q fp8", None)]
        {
            assert_eq!(fits(args, variable, 40), Ok(()), "{args} {variable:?}");
        }
    }
}
