//! Attention of query rows over paged keys and values.

#[cfg(test)]
mod tests;

use super::dots::{dots, dots_and};
use super::parallel::Threads;
use super::simd::{Vectorised, prefetch, widest};
use super::vector::{exp, max, sum};
use crate::pool::{BLOCK, KvPool, VALUES};

/// Most positions of one sequence that one task takes.
const TASK_POSITIONS: usize = 32;

/// Consecutive rows of one sequence: what each asks, and where its context lies.
pub(crate) struct Query<'a> {
    /// `[row, head, dimension]`, rotated and scaled.
    pub(crate) q: &'a [f32],
    /// Position of each row; a row sees the keys up to and including its own position.
    pub(crate) positions: &'a [u32],
    /// The sequence's slots, one per block.
    pub(crate) slots: &'a [usize],
}

/// Attention of all `queries` in one layer; `out` gets `[row, head, dimension]`, the queries' rows
/// one after another.
pub(crate) fn attend(
    pool: &KvPool,
    layer: usize,
    heads: usize,
    queries: &[Query<'_>],
    out: &mut [f32],
    threads: &Threads,
) {
    let shape = pool.shape();
    let width = heads * shape.dim;
    let (tasks, work) = plan(pool, layer, heads, queries, threads.count(usize::MAX, usize::MAX));
    let parts = threads.split(tasks.len(), work, |range| {
        let mut scores = Vec::new();
        let run = |(place, task): &(usize, Task<'_>)| {
            let mut part = vec![0f32; task.rows() * shape.dim];
            widest(Run { task, scores: &mut scores, out: &mut part });
            (*place, part)
        };
        tasks[range].iter().map(run).collect::<Vec<_>>()
    });
    let group = heads / shape.kv_heads * shape.dim;
    for (place, part) in parts.into_iter().flatten() {
        for (row, part) in part.chunks_exact(group).enumerate() {
            let place = place + row * width;
            out[place..place + group].copy_from_slice(part);
        }
    }
}

/// The tasks, each with the place of its first element in the output, and the number of
/// multiplications in all.
fn plan<'a>(
    pool: &'a KvPool,
    layer: usize,
    heads: usize,
    queries: &'a [Query<'a>],
    threads: usize,
) -> (Vec<(usize, Task<'a>)>, usize) {
    let shape = pool.shape();
    let width = heads * shape.dim;
    let group = heads / shape.kv_heads;
    let (mut tasks, mut first_row, mut work) = (Vec::new(), 0, 0);
    for query in queries {
        let each = query.positions.len().div_ceil(threads).clamp(1, TASK_POSITIONS);
        for (positions, q) in query.positions.chunks(each).zip(query.q.chunks(each * width)) {
            for kv_head in 0..shape.kv_heads {
                let head = kv_head * group;
                let task = Task { pool, layer, kv_head, heads, q, positions, slots: query.slots };
                tasks.push((first_row * width + head * shape.dim, task));
            }
            let context: usize = positions.iter().map(|position| *position as usize + 1).sum();
            work += 2 * context * width;
            first_row += positions.len();
        }
    }
    (tasks, work)
}

/// Some rows of one sequence and one key-value head with the query heads that share it.
struct Task<'a> {
    pool: &'a KvPool,
    layer: usize,
    kv_head: usize,
    heads: usize,
    q: &'a [f32],
    positions: &'a [u32],
    slots: &'a [usize],
}

struct Run<'a> {
    task: &'a Task<'a>,
    /// Scratch memory: the scores, row by row.
    scores: &'a mut Vec<f32>,
    /// Zeros at first.
    out: &'a mut [f32],
}

impl Vectorised for Run<'_> {
    type Out = ();

    /// All scores first, then softmax, then the weighted values, so that each block is read once.
    /// Each sum runs over its terms in order, and keys that a row must not see add exactly nothing.
    #[inline(always)]
    fn run<const LANES: usize>(self) {
        let Self { task, scores, out } = self;
        let Task { pool, layer, kv_head, heads, positions, .. } = *task;
        let (dim, group, rows) = (pool.shape().dim, task.group(), task.rows());
        let keys = positions.last().map_or(0, |last| *last as usize + 1);
        let stride = keys.next_multiple_of(BLOCK);
        let slots = &task.slots[..stride / BLOCK];
        let blocks = || slots.iter().zip(slots.iter().skip(1).chain(slots.last())).enumerate();

        let own = |q: &'_ [f32]| q[kv_head * group * dim..][..group * dim].to_vec();
        let q: Vec<f32> = task.q.chunks_exact(heads * dim).flat_map(own).collect();
        scores.clear();
        scores.resize(rows * stride, 0.0);
        for (block, (slot, next)) in blocks() {
            let [columns, next] = [slot, next].map(|slot| pool.keys(*slot, layer, kv_head));
            Product { rows, x: &q, x_stride: dim, columns, next }
                .add_to::<LANES>(&mut scores[block * BLOCK..], stride);
        }

        let mut shares = Vec::with_capacity(rows);
        for (row, scores) in scores.chunks_exact_mut(stride).enumerate() {
            shares.push(softmax(scores, positions[row / group] as usize + 1));
        }

        for (block, (slot, next)) in blocks() {
            let (x, here) = (&scores[block * BLOCK..], BLOCK.min(keys - block * BLOCK));
            for part in 0..dim / VALUES {
                let [values, next] =
                    [slot, next].map(|slot| pool.values(*slot, layer, kv_head, part));
                Product { rows, x, x_stride: stride, columns: &values[..here * VALUES], next }
                    .add_to::<LANES>(&mut out[part * VALUES..], dim);
            }
        }
        for (row, share) in out.chunks_exact_mut(dim).zip(shares) {
            row.iter_mut().for_each(|sum| *sum *= share);
        }
    }
}

impl Task<'_> {
    fn group(&self) -> usize {
        self.heads / self.pool.shape().kv_heads
    }

    /// Rows are (position, query head of the group), the head running faster.
    fn rows(&self) -> usize {
        self.positions.len() * self.group()
    }
}

/// Rows against a block's keys, or against 16 dimensions of its values.
struct Product<'a> {
    rows: usize,
    x: &'a [f32],
    x_stride: usize,
    /// `[term, 16]`.
    columns: &'a [f32],
    /// The same of the next block. Blocks lie far apart, so the processor cannot guess it.
    next: &'a [f32],
}

impl Product<'_> {
    /// Rows are taken in tiles whose sums fit into the vector registers.
    #[inline(always)]
    fn add_to<const LANES: usize>(&self, out: &mut [f32], stride: usize) {
        let mut row = 0;
        if LANES >= 8 {
            row = self.tiles::<4>(row, out, stride);
            row = self.tiles::<3>(row, out, stride);
        }
        row = self.tiles::<2>(row, out, stride);
        self.tiles::<1>(row, out, stride);
    }

    /// Computes rows from `row` on, `R` at a time, as long as `R` are left; returns the next row.
    #[inline(always)]
    fn tiles<const R: usize>(&self, mut row: usize, out: &mut [f32], stride: usize) -> usize {
        let columns = self.columns.as_chunks::<BLOCK>().0;
        let ahead = |term| prefetch(&self.next[0], term * size_of::<[f32; BLOCK]>());
        while row + R <= self.rows {
            let x = std::array::from_fn(|r| &self.x[(row + r) * self.x_stride..]);
            let mut sums = [[0.0; BLOCK]; R];
            for (r, sums) in sums.iter_mut().enumerate() {
                sums.copy_from_slice(&out[(row + r) * stride..][..BLOCK]);
            }
            sums =
                if row == 0 { dots_and(sums, x, columns, ahead) } else { dots(sums, x, columns) };
            for (r, sums) in sums.iter().enumerate() {
                out[(row + r) * stride..][..BLOCK].copy_from_slice(sums);
            }
            row += R;
        }
        row
    }
}

/// Turns scores into weights relative to the largest, zero beyond the first `seen`; returns one
/// over the sum of the weights.
#[inline(always)]
fn softmax(scores: &mut [f32], seen: usize) -> f32 {
    let largest = max(&scores[..seen]);
    for score in scores.iter_mut() {
        *score = exp(*score - largest);
    }
    scores[seen..].fill(0.0);
    1.0 / sum(scores)
}
