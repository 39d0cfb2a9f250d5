//! `dynamo_node.router`: the block index and the router for Python. `router.pyi` describes it.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // reads the clock

// Linked so that this module also exports the C interface that `cuda.py` loads.
use cuda_copier as _;
use protocol::block::StorageId;
use protocol::card::BlobDigest;
use protocol::event::{
    Contact, EngineLoad, EngineReport, EventRun, Holder, INDEX_GRANULE, MemberState, MemberView,
};
use protocol::hash::{HASH_VERSION, PrefixHash, RoutingKey, RoutingNamespace, Token};
use protocol::id::{EngineId, Incarnation, NodeId};
use protocol::machine::Machine;
use protocol::plan::{Needs, Profile};
use protocol::time::Time;
use pyo3::exceptions::{PyKeyError, PyLookupError, PyValueError};
use pyo3::prelude::*;
use router::index::granules;
use router::{In, InFlight, IndexReader, Loads, Policy, Prices, Query};
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

const WORKERS_MAX: usize = 1024;
/// Placements that count until their workers' next reports.
const PLACED_MAX: usize = 4096;
const LIFE: Incarnation = Incarnation { counter: 1, nonce: 0 };
const STORAGE: StorageId = StorageId(1);
/// The caller, which is no worker.
const ME: NodeId = NodeId([0; 32]);

#[pyclass]
struct Router {
    machine: router::Router,
    index: IndexReader,
    loads: Loads,
    policy: Policy,
    /// Tokens and bytes.
    block: (u32, u64),
    key: RoutingKey,
    began: Instant,
    workers: BTreeMap<String, NodeId>,
    names: BTreeMap<NodeId, String>,
    placed: VecDeque<InFlight>,
    /// Workers and placements so far.
    count: u64,
}

fn holder(tier: &str) -> PyResult<Holder> {
    match tier {
        "gpu" => Ok(Holder::Engine(EngineId(0))),
        "dram" => Ok(Holder::Dram),
        "nvme" => Ok(Holder::Nvme),
        _ => Err(PyValueError::new_err(format!("unknown tier {tier:?}; use gpu, dram or nvme"))),
    }
}

impl Router {
    fn now(&self) -> Time {
        Time(self.began.elapsed().as_nanos() as u64)
    }

    fn worker(&self, name: &str) -> PyResult<NodeId> {
        let unknown = || PyKeyError::new_err(format!("no worker {name:?}; call set_worker first"));
        self.workers.get(name).copied().ok_or_else(unknown)
    }

    fn name(&self, node: &NodeId) -> String {
        self.names.get(node).cloned().unwrap_or_default()
    }

    fn prefix(&self, tokens: Vec<u32>) -> Vec<PrefixHash> {
        self.key.chain(&[], &tokens.into_iter().map(Token).collect::<Vec<_>>())
    }

    fn priced<T>(
        &self,
        tokens: Vec<u32>,
        osl: Option<u32>,
        then: impl FnOnce(&Prices<'_>, &[PrefixHash]) -> T,
    ) -> PyResult<T> {
        let length = u32::try_from(tokens.len()).ok().filter(|length| *length > 0);
        let length =
            length.ok_or_else(|| PyValueError::new_err("a prompt needs at least one token"))?;
        let (prefix, needs) = (self.prefix(tokens), Needs::default());
        let query = Query {
            routing: [0; 32],
            model: "model",
            prefix: &prefix,
            tokens: length,
            osl,
            max_tokens: u32::MAX,
            session: None,
            needs: &needs,
            me: ME,
            avoid: &[],
            may_split: false,
        };
        Ok(then(&router::price(&self.index, &self.loads, &query, self.policy, self.now()), &prefix))
    }
}

#[pymethods]
impl Router {
    #[new]
    #[pyo3(signature = (policy = "kv", block_tokens = 16, block_bytes = 2 << 20))]
    fn new(policy: &str, block_tokens: u32, block_bytes: u64) -> PyResult<Self> {
        let policy = policy
            .parse()
            .map_err(|error: router::UnknownPolicy| PyValueError::new_err(error.to_string()))?;
        let config = router::Config { max_nodes: WORKERS_MAX, ..router::Config::new(ME, LIFE) };
        let (machine, index, loads) = router::Router::new(config);
        let namespace = RoutingNamespace {
            weights: [0; 32],
            tokenizer: [0; 32],
            lora: None,
            hash_version: HASH_VERSION,
        };
        let (key, block, began) =
            (RoutingKey::derive(&namespace, &[0; 32]), (block_tokens, block_bytes), Instant::now());
        let (workers, names, placed) = Default::default();
        Ok(Self {
            machine,
            index,
            loads,
            policy,
            block,
            key,
            began,
            workers,
            names,
            placed,
            count: 0,
        })
    }

    #[pyo3(signature = (name, *, prefill_tokens = 0, running = 0, active_blocks = 0, total_blocks = 0, prefill_rate = 0.0, decode_ms = 0.0))]
    #[allow(clippy::too_many_arguments)] // Python's keywords
    fn set_worker(
        &mut self,
        name: &str,
        prefill_tokens: u32,
        running: u32,
        active_blocks: u32,
        total_blocks: u32,
        prefill_rate: f32,
        decode_ms: f32,
    ) -> PyResult<()> {
        if !self.workers.contains_key(name) {
            if self.workers.len() >= WORKERS_MAX {
                return Err(PyValueError::new_err(format!(
                    "a router has at most {WORKERS_MAX} workers"
                )));
            }
            self.count += 1;
            let mut node = ME;
            node.0[..8].copy_from_slice(&self.count.to_be_bytes());
            self.workers.insert(name.into(), node);
            self.names.insert(node, name.into());
        }
        let engine = EngineReport {
            engine: EngineId(0),
            kind: String::new(),
            model: String::new(),
            routing: [0; 32],
            card: BlobDigest([0; 32]),
            storage: STORAGE,
            block_tokens: self.block.0,
            block_bytes: self.block.1,
            context: 0,
            load: EngineLoad {
                prefill_tokens,
                running,
                active_blocks,
                total_blocks,
                prefill_rate,
                decode_ms,
                ..EngineLoad::default()
            },
        };
        let view = MemberView {
            node: self.worker(name)?,
            incarnation: LIFE,
            state: MemberState::Alive,
            peering: Default::default(),
            version: None,
            contact: Contact::default(),
            profile: Profile::default(),
            engines: vec![engine],
            owed_bytes: 0,
            blocks: [0; 3],
        };
        self.machine.handle(self.now(), In::Member(Box::new(view)), &mut Vec::new());
        Ok(())
    }

    fn remove_worker(&mut self, name: &str) -> PyResult<()> {
        let node = self.worker(name)?;
        self.machine.handle(self.now(), In::Forget { node, incarnation: LIFE }, &mut Vec::new());
        self.workers.remove(name);
        self.names.remove(&node);
        Ok(())
    }

    #[pyo3(signature = (name, tokens, tier = "gpu"))]
    fn stored(&mut self, name: &str, tokens: Vec<u32>, tier: &str) -> PyResult<()> {
        let (holder, hashes) = (holder(tier)?, granules(&self.prefix(tokens)));
        let run = EventRun::Stored { storage: STORAGE, holder, first: INDEX_GRANULE, hashes };
        self.machine.apply(self.worker(name)?, LIFE, &[run]);
        Ok(())
    }

    #[pyo3(signature = (name, tokens, keep = 0, tier = "gpu"))]
    fn removed(&mut self, name: &str, tokens: Vec<u32>, keep: u32, tier: &str) -> PyResult<()> {
        let (holder, kept) = (holder(tier)?, keep / INDEX_GRANULE);
        let hashes = granules(&self.prefix(tokens)).into_iter().skip(kept as usize).collect();
        let run = EventRun::Removed {
            storage: STORAGE,
            holder,
            first: (kept + 1).saturating_mul(INDEX_GRANULE),
            hashes,
        };
        self.machine.apply(self.worker(name)?, LIFE, &[run]);
        Ok(())
    }

    #[pyo3(name = "match")]
    fn matches(&self, tokens: Vec<u32>) -> BTreeMap<String, u32> {
        let runs = self.index.match_prefix(&granules(&self.prefix(tokens)));
        // A worker's longest run comes last.
        runs.iter().map(|run| (self.name(&run.lane.node), run.granules * INDEX_GRANULE)).collect()
    }

    #[pyo3(signature = (tokens, osl = None))]
    fn explain<'py>(
        &self,
        py: Python<'py>,
        tokens: Vec<u32>,
        osl: Option<u32>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let mut explanation =
            self.priced(tokens, osl, |prices, _| prices.explain(self.count, None))?;
        for candidate in &mut explanation.candidates {
            let sources = candidate.sources.iter_mut().map(|source| &mut source.node);
            for node in sources.chain([&mut candidate.node]) {
                *node = NodeId::parse(node).map(|id| self.name(&id)).unwrap_or_default();
            }
        }
        let json = serde_json::to_string(&explanation)
            .map_err(|error| PyValueError::new_err(error.to_string()))?;
        py.import("json")?.call_method1("loads", (json,))
    }

    #[pyo3(signature = (tokens, osl = None))]
    fn place(&mut self, tokens: Vec<u32>, osl: Option<u32>) -> PyResult<String> {
        let placed = self.priced(tokens, osl, |prices, prefix| {
            let placed = prices.place(self.count, None).ok()?.placed;
            Some((placed.plan.prefill.node, self.loads.placed(&placed, prefix, self.now()).0))
        })?;
        let (node, flight) = placed
            .ok_or_else(|| PyLookupError::new_err("there is no worker; call set_worker first"))?;
        self.count += 1;
        self.placed.push_front(flight);
        self.placed.truncate(PLACED_MAX);
        Ok(self.name(&node))
    }
}

#[pymodule(name = "router")]
fn router_module(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<Router>()
}
