//! Products of activations with fixed weights.

#[cfg(test)]
mod tests;

use super::dots::dots;
use super::panel::{Format, Line, PANEL, Row, Take};
use super::parallel::Threads;
use super::simd::{Vectorised, widest};
use model::Values;
use std::ops::Range;

/// Inputs whose weights are expanded together; they stay in the first-level cache.
const PIECE: usize = 64;

/// A weight matrix, stored in panels of 32 outputs. A single row reads the panels once from end to
/// end; for several rows each piece of a panel is expanded once and used for all.
pub(crate) struct Linear {
    lines: Vec<Line>,
    /// The format of each panel, and its lines.
    panels: Vec<(Format, Range<usize>)>,
    inputs: usize,
    outputs: usize,
}

impl Linear {
    /// Packs matrices of `[outputs, inputs]`, row by row as model files hold them, one below the
    /// other. Each must be a whole number of rows.
    pub(crate) fn pack(inputs: usize, matrices: &[Values]) -> Self {
        let rows_of =
            |matrix| (0..Values::len(matrix)).step_by(inputs).map(move |start| (matrix, start));
        let rows: Vec<Row<'_>> = matrices.iter().flat_map(rows_of).collect();
        let (mut panels, mut end) = (Vec::new(), 0);
        for format in rows.chunks(PANEL).map(|rows| Format::of(rows, inputs)) {
            panels.push((format, end..end + format.lines(inputs)));
            end += format.lines(inputs);
        }
        let mut lines = Vec::with_capacity(end);
        kernels::prefer_huge_pages(lines.spare_capacity_mut());
        lines.resize(end, [0.0; PANEL]);
        for (output, row) in rows.iter().enumerate() {
            let (format, range) = panels[output / PANEL].clone();
            format.pack(row, inputs, output % PANEL, &mut lines[range]);
        }
        Self { lines, panels, inputs, outputs: rows.len() }
    }

    /// Outputs of one row.
    pub(crate) fn outputs(&self) -> usize {
        self.outputs
    }

    fn panel(&self, index: usize) -> (Format, &[Line]) {
        let (format, range) = self.panels[index].clone();
        (format, &self.lines[range])
    }

    /// Copies the weights of one output, `inputs` of them, to `into`.
    pub(crate) fn row(&self, output: usize, into: &mut [f32]) {
        let (format, lines) = self.panel(output / PANEL);
        format.expand::<1, 1>(lines, output % PANEL, &mut Store(into.as_chunks_mut().0));
    }

    /// `x · weightsᵀ` for each row of `x` (`inputs` long), written to `out` (`outputs` each).
    pub(crate) fn apply(&self, x: &[f32], out: &mut Vec<f32>, threads: &Threads) {
        let rows = x.len() / self.inputs;
        out.clear();
        out.resize(rows * self.outputs, 0.0);
        let panels = self.outputs.div_ceil(PANEL);
        let work = rows * self.inputs * self.outputs;
        if threads.count(panels, work) == 1 {
            widest(Multiply { linear: self, x, panels: 0..panels, out });
            return;
        }
        let parts = threads.split(panels, work, |range| {
            let columns = self.columns(&range);
            let mut part = vec![0f32; rows * columns.len()];
            widest(Multiply { linear: self, x, panels: range, out: &mut part });
            (columns, part)
        });
        for (columns, part) in parts {
            let rows = out.chunks_exact_mut(self.outputs);
            for (row, part) in rows.zip(part.chunks_exact(columns.len())) {
                row[columns.clone()].copy_from_slice(part);
            }
        }
    }

    fn columns(&self, panels: &Range<usize>) -> Range<usize> {
        panels.start * PANEL..(panels.end * PANEL).min(self.outputs)
    }
}

/// Writes the weights out.
struct Store<'a, const N: usize>(&'a mut [[f32; N]]);

impl<const N: usize> Take<N> for Store<'_, N> {
    #[inline(always)]
    fn take<const K: usize>(&mut self, input: usize, weights: [[f32; N]; K]) {
        self.0[input..input + K].copy_from_slice(&weights);
    }
}

/// Adds their products with one row, in the order of [`dots`].
struct Sums<'a, const N: usize> {
    x: &'a [f32],
    sums: [f32; N],
}

impl<const N: usize> Take<N> for Sums<'_, N> {
    #[inline(always)]
    #[allow(clippy::needless_range_loop)] // in this form the compiler vectorises them
    fn take<const K: usize>(&mut self, input: usize, weights: [[f32; N]; K]) {
        let x = &self.x[input..input + K];
        for k in 0..K {
            for n in 0..N {
                self.sums[n] += x[k] * weights[k][n];
            }
        }
    }
}

/// One row against a panel, `N` outputs at a time, so that all stays in registers.
#[inline(always)]
fn one_row<const LANES: usize, const N: usize>(
    x: &[f32],
    (format, lines): (Format, &[Line]),
) -> Line {
    let mut out = [0.0; PANEL];
    for first in (0..PANEL).step_by(N) {
        let mut sums = Sums { x, sums: [0.0; N] };
        format.expand::<LANES, N>(lines, first, &mut sums);
        out[first..first + N].copy_from_slice(&sums.sums);
    }
    out
}

struct Multiply<'a> {
    linear: &'a Linear,
    x: &'a [f32],
    panels: Range<usize>,
    out: &'a mut [f32],
}

// Our own loops fix the order of each sum. They also measured faster than candle's matmul: about
// 250 against 110 GFLOP/s on AVX-512.
impl Vectorised for Multiply<'_> {
    type Out = ();

    /// A panel against all rows, then the next panel. Rows are taken in tiles whose sums fit into
    /// the vector registers.
    #[inline(always)]
    fn run<const LANES: usize>(self) {
        let inputs = self.linear.inputs;
        let rows = self.x.len() / inputs;
        let columns = self.linear.columns(&self.panels);
        let mut expanded = Aligned([[0.0; PANEL]; PIECE]);
        let mut sums = vec![[0.0; PANEL]; rows];
        for index in self.panels {
            let (format, lines) = self.linear.panel(index);
            if let [sums] = &mut sums[..] {
                *sums = match LANES {
                    16.. => one_row::<LANES, 32>(self.x, (format, lines)),
                    _ => one_row::<LANES, 16>(self.x, (format, lines)),
                };
            } else {
                sums.fill([0.0; PANEL]);
                for (piece, lines) in lines.chunks(format.lines(PIECE)).enumerate() {
                    let from = piece * PIECE;
                    format.expand::<LANES, PANEL>(lines, 0, &mut Store(&mut expanded.0));
                    let weights = &expanded.0[..PIECE.min(inputs - from)];
                    let piece = Piece { x: self.x, inputs, from, weights };
                    let mut row = 0;
                    if LANES >= 16 {
                        row = piece.tiles::<8>(row, &mut sums);
                        row = piece.tiles::<4>(row, &mut sums);
                    }
                    if LANES >= 8 {
                        row = piece.tiles::<2>(row, &mut sums);
                    }
                    piece.tiles::<1>(row, &mut sums);
                }
            }
            // The last panel is cut where the outputs end.
            let from = index * PANEL - columns.start;
            let width = PANEL.min(columns.len() - from);
            for (out, sums) in self.out.chunks_exact_mut(columns.len()).zip(&sums) {
                out[from..from + width].copy_from_slice(&sums[..width]);
            }
        }
    }
}

#[repr(align(64))]
struct Aligned([Line; PIECE]);

/// The expanded weights of some inputs of a panel, and the rows they are multiplied with.
struct Piece<'a> {
    x: &'a [f32],
    inputs: usize,
    /// The first of its inputs.
    from: usize,
    weights: &'a [Line],
}

impl Piece<'_> {
    /// Adds to the sums of rows from `row` on, `R` at a time, as long as `R` are left; returns the
    /// next row.
    #[inline(always)]
    fn tiles<const R: usize>(&self, mut row: usize, sums: &mut [Line]) -> usize {
        for tile in sums[row..].as_chunks_mut::<R>().0 {
            let x = std::array::from_fn(|r| &self.x[(row + r) * self.inputs + self.from..]);
            *tile = dots(*tile, x, self.weights);
            row += R;
        }
        row
    }
}
